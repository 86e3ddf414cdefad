Command:
    Args:
        - /other
        - -v
    Dir: /w
    Env:
        - PATH=/opt/bin
        - HOME=/home/app
        - PYTORCH_VERSION=2
        - SITE=1
        - PMI_RANK=1
        - TERM=xterm
        - SITE=2
Root:
    Binds:
        - Optional: true
          Source: /projects
          Target: /projects
        - Source: /new
          Target: /data
        - Optional: true
          Source: /tmp/pmix
          Target: /tmp/pmix
        - Optional: true
          ReadOnly: true
          Source: /sw/site
          Target: /data/site
    Caches:
        - /home/app/.cache
        - /home/app/.config/matplotlib
        - /home/app/.nv
        - /home/app/.triton
