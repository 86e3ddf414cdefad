Command:
    Args:
        - env
    Dir: /w
    Env:
        - PATH=/bin
        - MUSTER_ENV_SCRIPTS=/.singularity.d/env
        - HOME=/home/u
        - SINGULARITY_CONTAINER=/images/app.sif
        - SINGULARITY_NAME=app.sif
        - APPTAINER_CONTAINER=/images/app.sif
        - APPTAINER_NAME=app.sif
        - A=old
        - B=1
        - A=new
        - SING_USER_DEFINED_PREPEND_PATH=/first
        - B=2
        - APPTAINER_APPNAME=two
        - SINGULARITY_APPNAME=two
    HasUmask: true
    Umask: 63
JobDirs:
    Home: /home/u
    PWD: /scratch/u
    Tmp: /local
    Workdir: /lustre/u
Root:
    Binds:
        - ReadOnly: true
          Source: /lustre/u/in
          Target: /in
        - Source: /out
          Target: /out
    Caches:
        - /home/u/.cache
        - /home/u/.config/matplotlib
        - /home/u/.nv
        - /home/u/.triton
    Optional:
        - /tmp
        - /var/tmp
        - /etc/localtime
    ReadOnly: true
Startup:
    Defaults:
        - TMPDIR=/local
        - MODE=host
        - TERM=xterm
    Overrides:
        - A=old
        - B=1
        - A=new
        - SING_USER_DEFINED_PREPEND_PATH=/first
        - B=2
