# Written by 'muster activate', for Environment Modules. When modules change PATH, this directory comes first in it if it
# has a real apptainer or singularity, and leaves it otherwise.
namespace eval ::muster {
    variable links [file dirname [info script]]
    variable names {apptainer singularity}

    proc findProgram {name dirs} {
        foreach name [linsert $::muster::names 0 $name] {
            foreach dir $dirs {
                if {[file isfile $dir/$name] && [file executable $dir/$name]} {
                    return $dir/$name
                }
            }
        }
    }

    # Records the real program for a link that is called by its full path.
    proc remember {name program} {
        set memo $::muster::links/.real-$name
        if {[catch {file readlink $memo} known] || $known ne $program} {
            file delete $memo
            file link -symbolic $memo $program
        }
    }

    proc updatePath {} {
        set unloadsMuster [expr {[lindex [array get ::g_stateEnvVars MODULES_SITECONFIG] 1] eq {del}}]
        if {$unloadsMuster || ![info exists ::g_stateEnvVars(PATH)]} {
            return
        }
        set dirs {}
        foreach dir [split $::env(PATH) :] {
            if {![file exists $dir/.muster-links]} {
                lappend dirs $dir
            }
        }
        if {[findProgram apptainer $dirs] ne {}} {
            foreach name $::muster::names {
                catch {remember $name [findProgram $name $dirs]}
            }
            set dirs [linsert $dirs 0 $::muster::links]
        }
        set ::env(PATH) [join $dirs :]
    }

    proc beforeOutput {args} {
        catch updatePath
    }
}
catch {trace add execution renderSettings enter ::muster::beforeOutput}
if {[info exists ::env(MUSTER_MODULES_SITECONFIG)] && [file readable $::env(MUSTER_MODULES_SITECONFIG)]} {
    source $::env(MUSTER_MODULES_SITECONFIG)
}
