package runtime

import (
	"os"
	"os/signal"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Notify sends to c the signals that RunSpec forwards, except SIGTERM, SIGINT and SIGHUP. The caller handles those itself
// until the command runs, and sends them to c from then on.
func Notify(c chan<- os.Signal) {
	signal.Notify(c, unix.SIGQUIT, unix.SIGUSR1, unix.SIGUSR2, unix.SIGALRM, unix.SIGCONT, unix.SIGWINCH, unix.SIGXCPU)
}

// RaiseSignal kills this process with the signal that killed the command, if there was one. Launchers tell a crash from
// an exit code: MPICH's would otherwise leave the other ranks waiting for one that crashed before MPI_Init.
func (s *Session) RaiseSignal() {
	if s.signal == 0 {
		return
	}
	runtime.LockOSThread()
	_ = unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0) // a core file would overwrite the command's
	resetSignals()
	sigaction(s.signal, new(signalAction))
	_ = unix.Tgkill(os.Getpid(), unix.Gettid(), unix.Signal(s.signal))
}

const numSignals = 64

// A signalAction is the kernel's struct sigaction, which starts with the handler. Its zero value is the default action.
type signalAction [4]uintptr

// sigaction returns the action for sig, and replaces it unless set is nil.
func sigaction(sig int, set *signalAction) (old signalAction) {
	_, _, _ = unix.RawSyscall6(unix.SYS_RT_SIGACTION, uintptr(sig),
		uintptr(unsafe.Pointer(set)), uintptr(unsafe.Pointer(&old)), numSignals/8, 0, 0)
	return old
}

// resetSignals makes the programs that this thread starts begin with no signal ignored or blocked.
func resetSignals() {
	const ignore = 1 // SIG_IGN
	for sig := 1; sig <= numSignals; sig++ {
		if sigaction(sig, nil)[0] == ignore {
			sigaction(sig, new(signalAction))
		}
	}
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, new(unix.Sigset_t), nil)
}
