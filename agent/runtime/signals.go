package runtime

import (
	"math/bits"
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

// ShellExpectsSignal reports whether the caller should call RaiseSignal. A shell ends a loop or a script after Ctrl-C, and restores
// the terminal's modes after a crash, only if its child has died of the signal.
func (s *Session) ShellExpectsSignal() bool {
	session, _ := unix.Getsid(0)
	hasNoShell := session == os.Getpid()
	isShellJob := s.tty != nil && unix.Getpgrp() == os.Getpid()
	isExpected := isShellJob || s.signal == int(unix.SIGINT)
	return isExpected && !hasNoShell
}

const numSignals = 64

// A signalAction is the kernel's struct sigaction, which starts with the handler. Its zero value is the default action.
type signalAction [4]uintptr

var ignoreAction = signalAction{1} // SIG_IGN

// underNohup is evaluated before the program installs its handlers.
var underNohup = signal.Ignored(unix.SIGHUP)

// NotifyEnd is signal.Notify for the signals that ask the command to end.
func NotifyEnd(c chan<- os.Signal) {
	signal.Notify(c, unix.SIGTERM, unix.SIGINT)
	if !underNohup {
		signal.Notify(c, unix.SIGHUP)
	}
}

// sigaction returns the action for sig, and replaces it unless set is nil.
func sigaction(sig int, set *signalAction) (old signalAction) {
	_, _, _ = unix.RawSyscall6(unix.SYS_RT_SIGACTION, uintptr(sig),
		uintptr(unsafe.Pointer(set)), uintptr(unsafe.Pointer(&old)), numSignals/8, 0, 0)
	return old
}

// resetSignals makes the programs that this thread starts begin with no signal blocked, and none ignored but SIGHUP.
func resetSignals() {
	for sig := int(unix.SIGHUP) + 1; sig <= numSignals; sig++ {
		if sigaction(sig, nil)[0] == ignoreAction[0] {
			sigaction(sig, new(signalAction))
		}
	}
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, new(unix.Sigset_t), nil)
}

// signalSet returns a set with the given signals.
func signalSet(signals ...unix.Signal) *unix.Sigset_t {
	set := new(unix.Sigset_t)
	for _, sig := range signals {
		set.Val[(sig-1)/bits.UintSize] |= 1 << ((sig - 1) % bits.UintSize)
	}
	return set
}

func allSignals() *unix.Sigset_t {
	set := new(unix.Sigset_t)
	for i := range set.Val {
		set.Val[i] = ^set.Val[i]
	}
	return set
}

// withBlocked calls f on a thread that blocks sig.
func withBlocked(sig unix.Signal, f func()) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var old unix.Sigset_t
	_ = unix.PthreadSigmask(unix.SIG_BLOCK, signalSet(sig), &old)
	f()
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, &old, nil)
}

// suspend stops this process or its whole group as Ctrl-Z does, and returns when it has been continued.
func suspend(wholeGroup bool) {
	old := sigaction(int(unix.SIGTSTP), new(signalAction))
	// This thread's signal is pending before the shell can see the group stop, so an early SIGCONT cancels it.
	withBlocked(unix.SIGTSTP, func() {
		_ = unix.Tgkill(os.Getpid(), unix.Gettid(), unix.SIGTSTP)
		if wholeGroup {
			_ = unix.Kill(0, unix.SIGTSTP)
		}
	})
	sigaction(int(unix.SIGTSTP), &old)
}
