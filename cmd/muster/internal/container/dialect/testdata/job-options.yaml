Command:
    Dir: /lustre/u/sub
    Env:
        - MODE=image
        - PYTORCH_VERSION=2
        - HOME=/home/u
        - PATH=/opt/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
        - SITE=1
        - HOME=/root
        - MASTER_ADDR=n1
        - WORLD_SIZE=4
        - OMP_NUM_THREADS=1
JobDirs:
    Home: /home/u
    PWD: /scratch/u
    Tmp: /local
    Workdir: /lustre/u
Root:
    Binds:
        - Optional: true
          Source: /home/u
          Target: /root
        - ReadOnly: true
          Source: /lustre/u/in
          Target: /data
        - Target: /t
          Tmpfs: true
        - Source: /same
          Target: /same
        - Optional: true
          ReadOnly: true
          Source: /sw/site
          Target: /data/site
        - ReadOnly: true
          Source: /mnt/model
          Target: /data/model
    Caches:
        - /root/.cache
        - /root/.config/matplotlib
        - /root/.nv
        - /root/.triton
    Layer: /named/layer
    Optional:
        - /projects
        - /var/spool/slurmd
        - /tmp
        - /var/tmp
        - /etc/localtime
    ReadOnly: true
    RemapRoot: true
    Tree: /mnt/rootfs
Tasks:
    Copy:
        - RANK=SLURM_PROCID
        - LOCAL_RANK=SLURM_LOCALID
    Uses:
        - /data
        - /lustre/u/in
        - /t
        - /data/model
