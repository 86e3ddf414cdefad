Command:
    Env:
        - PATH=/opt/bin
        - HOME=/home/app
        - MODE=image
        - PYTORCH_VERSION=2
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
        - /home/app/.cache
        - /home/app/.config/matplotlib
        - /home/app/.nv
        - /home/app/.triton
    Optional:
        - /tmp
        - /var/tmp
        - /projects
        - /var/spool/slurmd
    ReadOnly: true
    Tree: /mnt/rootfs
