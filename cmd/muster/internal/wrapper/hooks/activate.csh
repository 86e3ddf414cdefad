# Written by 'muster activate', for csh and tcsh. It does what that command prints for Bourne shells.
set muster_links = @LINKS@
set muster_found = 0
foreach muster_dir ($path:q)
    if (-f "$muster_dir/apptainer" && -x "$muster_dir/apptainer") set muster_found = 1
    if (-f "$muster_dir/singularity" && -x "$muster_dir/singularity") set muster_found = 1
end
if ($muster_found) then
    if ("$PATH" !~ "${muster_links}:"*) setenv PATH "${muster_links}:$PATH"
    if (! $?__LMOD_Priority_PATH) setenv __LMOD_Priority_PATH ""
    if ("$__LMOD_Priority_PATH" == "") then
        setenv __LMOD_Priority_PATH "${muster_links}:-@PRIORITY@"
    else if (";$__LMOD_Priority_PATH" !~ *";${muster_links}:"*) then
        setenv __LMOD_Priority_PATH "${muster_links}:-@PRIORITY@;$__LMOD_Priority_PATH"
    endif
endif
if (! $?LMOD_PACKAGE_PATH) setenv LMOD_PACKAGE_PATH ""
if ("$LMOD_PACKAGE_PATH" == "") then
    setenv LMOD_PACKAGE_PATH "$muster_links"
else if (":$LMOD_PACKAGE_PATH" !~ *":$muster_links") then
    setenv LMOD_PACKAGE_PATH "${LMOD_PACKAGE_PATH}:$muster_links"
endif
if ($?MODULES_SITECONFIG) then
    if ("$MODULES_SITECONFIG" != "" && ! -e "$MODULES_SITECONFIG:h/@MARKER@") setenv MUSTER_MODULES_SITECONFIG "$MODULES_SITECONFIG"
endif
setenv MODULES_SITECONFIG "$muster_links/@MODULE_HOOK@"
unset muster_links muster_found muster_dir
