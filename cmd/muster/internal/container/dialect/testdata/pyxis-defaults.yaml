Command:
    Env:
        - PATH=/opt/bin
        - MODE=image
        - PYTORCH_VERSION=2
        - SITE=1
        - HOME=/home/u
        - MASTER_ADDR=n1
        - WORLD_SIZE=4
        - OMP_NUM_THREADS=1
JobDirs:
    Home: /home/u
    Tmp: /local
Root:
    Binds:
        - Optional: true
          ReadOnly: true
          Source: /sw/site
          Target: /data/site
    Caches:
        - /home/u/.cache
        - /home/u/.config/matplotlib
        - /home/u/.nv
        - /home/u/.triton
    Optional:
        - /projects
        - /var/spool/slurmd
        - /tmp
        - /var/tmp
        - /etc/localtime
        - /etc/hostname
        - /etc/machine-id
    Tree: /mnt/rootfs
    Workdir: /workspace
Startup:
    Login: true
Tasks:
    Copy:
        - RANK=SLURM_PROCID
        - LOCAL_RANK=SLURM_LOCALID
    Unset:
        - LANG
        - LANGUAGE
        - LC_ALL
