Command:
    Dir: /sub
    Env:
        - PATH=/opt/bin
        - HOME=/home/app
        - MODE=image
        - PYTORCH_VERSION=2
        - SITE=1
        - MODE=host
JobDirs:
    Tmp: /local
Root:
    Binds:
        - Source: /lustre/u/in
          Target: /in
        - Optional: true
          ReadOnly: true
          Source: /sw/site
          Target: /data/site
    Caches:
        - /home/app/.cache
        - /home/app/.config/matplotlib
        - /home/app/.nv
        - /home/app/.triton
    Home: /home/app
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
    Entrypoint:
        - /init
    Login: true
    Overrides:
        - MODE=host
Tasks:
    Unset:
        - LANG
        - LANGUAGE
        - LC_ALL
    Uses:
        - /in
        - /lustre/u/in
