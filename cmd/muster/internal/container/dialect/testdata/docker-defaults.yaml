Command:
    Args:
        - /init
        - serve
    Dir: /workspace
    Env:
        - PATH=/opt/bin
        - HOME=/home/app
        - MODE=image
        - PYTORCH_VERSION=2
Root:
    Caches:
        - /home/app/.cache
        - /home/app/.config/matplotlib
        - /home/app/.nv
        - /home/app/.triton
    ReadOnly: true
