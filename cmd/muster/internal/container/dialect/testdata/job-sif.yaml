Command:
    Env:
        - PATH=/bin
        - MUSTER_ENV_SCRIPTS=/.singularity.d/env
        - HOME=/home/u
        - SITE=1
        - MODE=host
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
Startup:
    Overrides:
        - MODE=host
