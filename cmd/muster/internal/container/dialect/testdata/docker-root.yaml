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
    User: app
