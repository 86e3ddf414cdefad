Command:
    Env:
        - PATH=/bin
        - MUSTER_ENV_SCRIPTS=/.singularity.d/env
        - SITE=1
        - HOME=/home/u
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
        - /tmp
        - /var/tmp
        - /projects
        - /var/spool/slurmd
    ReadOnly: true
    Tree: /mnt/rootfs
Startup:
    Overrides:
        - MODE=host
