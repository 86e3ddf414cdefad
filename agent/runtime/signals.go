package runtime

import (
	"os"
	"os/signal"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Notify sends to c every signal that Run passes on to the command, but for SIGTERM, SIGINT and SIGHUP: those mean
// the caller as long as there is no command, so that he has to receive them himself, and pass them to c from then
// on.
func Notify(c chan<- os.Signal) {
	signal.Notify(c, unix.SIGQUIT, unix.SIGUSR1, unix.SIGUSR2, unix.SIGALRM, unix.SIGCONT, unix.SIGWINCH, unix.SIGXCPU)
}

// resetSignals makes the programs that this thread starts begin with no signal ignored or blocked.
func resetSignals() {
	const ignore, setSize = 1, 8 // SIG_IGN, and the bytes of the kernel's signal set
	for sig := uintptr(1); sig <= 8*setSize; sig++ {
		var current, standard [4]uintptr // struct sigaction, which starts with the handler
		_, _, _ = unix.RawSyscall6(unix.SYS_RT_SIGACTION, sig, 0, uintptr(unsafe.Pointer(&current)), setSize, 0, 0)
		if current[0] == ignore {
			_, _, _ = unix.RawSyscall6(unix.SYS_RT_SIGACTION, sig, uintptr(unsafe.Pointer(&standard)), 0, setSize, 0, 0)
		}
	}
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, new(unix.Sigset_t), nil)
}
