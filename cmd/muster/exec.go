package main

import (
	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/container"
)

func (a *app) execCommand() *cobra.Command {
	c := a.containerCommand(&container.Request{Exec: true}, 2)
	c.Use = "exec [flags] IMAGE COMMAND [ARG…]"
	c.Short = "run a command in an image with your files and environment, like 'apptainer exec'"
	c.Long = `Runs COMMAND in IMAGE as "apptainer exec" does, without Apptainer:

  srun muster exec python:3.12 python3 train.py

COMMAND gets your working directory, home directory, /tmp, /var/tmp, environment variables,
umask and exported shell options, and the node's devices and the site's bind mounts. The
image's own variables, such as PATH, win. Its ENTRYPOINT, WORKDIR and USER are ignored.
The image is read-only, so a write to a directory that is not mounted fails; add it with --bind.
To keep what you install, give --save FILE, and use ./FILE as the image afterwards.

APPTAINER_BIND, APPTAINERENV_NAME, APPTAINER_CLEANENV and APPTAINER_WRITABLE_TMPFS have their effect.
muster refuses to start with others that would hide something or keep writes, such as
APPTAINER_CONTAINALL or APPTAINER_OVERLAY.

Images, ranks and exit codes are as in 'muster help run'.`
	return c
}
