# Written by 'muster install flux'.
# A plug-in for the job validator of every instance. Nested ones run no prolog that could refuse -o initrc.
import os

from flux.cli.plugin import CLIPlugin


class Muster(CLIPlugin):
    def validate(self, jobspec):
        system = jobspec.attributes.get("system") or {}
        options = (system.get("shell") or {}).get("options") or {}
        if "initrc" in options and ("muster" in options or "muster" in system or os.environ.get("MUSTER_IMAGE")):
            raise ValueError("muster: -o initrc would skip the plug-in: use -o userrc")
