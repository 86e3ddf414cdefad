# Written by 'muster activate', for fish. It does what that command prints for Bourne shells.
set -l links @LINKS@
if command -s apptainer >/dev/null; or command -s singularity >/dev/null
    test "$PATH[1]" = $links; or set -gx PATH $links $PATH
    if test -z "$__LMOD_Priority_PATH"
        set -gx __LMOD_Priority_PATH "$links:-@PRIORITY@"
    else if not string match -q -- "*;$links:*" ";$__LMOD_Priority_PATH"
        set -gx __LMOD_Priority_PATH "$links:-@PRIORITY@;$__LMOD_Priority_PATH"
    end
end
if test -z "$LMOD_PACKAGE_PATH"
    set -gx LMOD_PACKAGE_PATH $links
else if not string match -q -- "*:$links" ":$LMOD_PACKAGE_PATH"
    set -gx LMOD_PACKAGE_PATH "$LMOD_PACKAGE_PATH:$links"
end
if test -n "$MODULES_SITECONFIG"; and not test -e (string replace -r -- '[^/]*$' @MARKER@ "$MODULES_SITECONFIG")
    set -gx MUSTER_MODULES_SITECONFIG "$MODULES_SITECONFIG"
end
set -gx MODULES_SITECONFIG $links/@MODULE_HOOK@
