Command:
    Args:
        - /scif/apps/one/scif/runscript
    Env:
        - PATH=/bin
        - MUSTER_ENV_SCRIPTS=/.singularity.d/env
        - SINGULARITY_APPNAME=one
        - APPTAINER_APPNAME=one
        - SINGULARITY_APPNAME=one
Root:
    Caches:
        - .cache
        - .config/matplotlib
        - .nv
        - .triton
    ReadOnly: true
Startup:
    Overrides:
        - SINGULARITY_APPNAME=one
