package cmdline

import "strings"

// The flags of Apptainer 1.5 and SingularityCE 4, including hidden ones. A letter after a comma is the short form, and
// "=" marks a flag that takes a value.
var (
	globalFlags = newFlagSet(`config,c= debug,d nocolor quiet,q silent,s verbose,v`)

	actionFlags = newFlagSet(registryFlags + `
		add-caps= allow-setuid app= apply-cgroups= bind,B= blkio-weight= blkio-weight-device= boot cdi-dirs= cleanenv,e
		compat contain,c containall,C containlibs= cpu-shares= cpus= cpuset-cpus= cpuset-mems= cwd= data= device=
		dmtcp-launch= dmtcp-restart= dns= drop-caps= env= env-file= fakeroot,f fusemount= home,H= hostname=
		ignore-fakeroot-command ignore-subuid ignore-userns intel-hpu ipc,i keep-privs memory= memory-reservation=
		memory-swap= mount= net,n netns-path= network= network-args= no-compat no-env= no-eval no-home no-init no-mount= no-nv
		no-pid no-privs no-rocm no-setgroups no-tmp-sandbox no-umask nv nvccli oom-kill-disable overlay,o= passphrase
		pem-path= pid,p pid-file= pids-limit= pwd= rocm runscript-timeout= scratch,S= security= sharens shell,s= sif-fuse
		tmp-sandbox underlay unsquash userns,u uts workdir,W= writable,w writable-tmpfs`)

	pullFlags = newFlagSet(registryFlags + `
		allow-unauthenticated allow-unsigned,U dir= force,F library= name= no-cleanup reproducible sandbox with-cosign`)

	buildFlags = newFlagSet(registryFlags + `
		bind,B= build-arg= build-arg-file= builder= data detached,d encrypt,e fakeroot,f fix-perms force,F
		ignore-fakeroot-command ignore-subuid ignore-userns json library= mksquashfs-args= mount= no-cleanup no-setgroups
		notest,T nv nvccli passphrase pem-path= remote,r reproducible rocm sandbox,s section= update,u userns
		warn-unused-build-args writable-tmpfs`)

	// Without --days and --dry-run.
	cleanFlags = newFlagSet(`force,f type,T=`)

	inspectFlags = newFlagSet(`
		all app= deffile,d environment,e helpfile,H json,j labels,l list-apps runscript,r startscript,s test,t`)
)

const registryFlags = `
	arch= arch-variant= authfile= disable-cache docker-host= docker-login docker-password= docker-username= keep-layers
	no-https no-oci nohttps oci platform= tmpdir=`

type flagSpec struct {
	name       string
	takesValue bool
}

// A flagSet maps both "--name" and "-n" to a flag.
type flagSet map[string]flagSpec

func newFlagSet(list string) flagSet {
	set := flagSet{}
	for word := range strings.FieldsSeq(list) {
		word, takesValue := strings.CutSuffix(word, "=")
		name, letter, hasLetter := strings.Cut(word, ",")
		set["--"+name] = flagSpec{name, takesValue}
		if hasLetter {
			set["-"+letter] = flagSpec{name, takesValue}
		}
	}
	return set
}
