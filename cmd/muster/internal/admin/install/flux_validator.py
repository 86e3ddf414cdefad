# Written by 'muster install flux'.
# A plug-in for the submission commands and the job validator of every instance. It keeps a job with an image from running
# on the host where no prolog can, as in a nested instance.
import os

from flux.cli.plugin import CLIPlugin

RC = os.path.abspath(os.path.join(__file__, "../../../shell/lua.d/muster.lua"))


def shell_options(jobspec):
    system = jobspec.attributes.get("system") or {}
    return (system.get("shell") or {}).get("options") or {}


def wants_image(jobspec):
    system = jobspec.attributes.get("system") or {}
    request = shell_options(jobspec).get("muster", system.get("muster"))
    if request is None:
        return bool(os.environ.get("MUSTER_IMAGE") and os.environ.get("MUSTER_JOB"))
    return request != {"image": "none"}


class Muster(CLIPlugin):
    def modify_jobspec(self, args, jobspec):
        # A job shell ignores options that no plug-in reads, but it fails if its userrc is missing.
        if wants_image(jobspec) and "userrc" not in shell_options(jobspec):
            jobspec.setattr_shell_option("userrc", RC)

    def validate(self, jobspec):
        if wants_image(jobspec) and "initrc" in shell_options(jobspec):
            raise ValueError("muster: -o initrc would skip the plug-in: use -o userrc")
