Command:
    Args:
        - /.singularity.d/runscript
    Dir: /lustre/u
    Env:
        - PATH=/bin
        - MUSTER_ENV_SCRIPTS=/.singularity.d/env
        - HOME=/home/u
        - SINGULARITY_CONTAINER=/images/app.sif
        - SINGULARITY_NAME=app.sif
        - APPTAINER_CONTAINER=/images/app.sif
        - APPTAINER_NAME=app.sif
    HasUmask: true
    Umask: 63
JobDirs:
    Home: /home/u
    PWD: /scratch/u
    Tmp: /local
    Workdir: /lustre/u
Root:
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
        - SLURM_ARRAY_TASK_ID=7
