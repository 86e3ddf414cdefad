Command:
    Env:
        - MODE=image
        - PYTORCH_VERSION=2
        - HOME=/home/u
        - PATH=/opt/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
        - SITE=1
JobDirs:
    Home: /home/u
    PWD: /scratch/u
    Tmp: /local
    Workdir: /lustre/u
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
    ReadOnly: true
    Tree: /mnt/rootfs
