package runtime

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A command that does not have the terminal yet gets it when the kernel stops it with SIGTTOU. Programs that handle this signal, as top
// and OpenSSL's password prompt do, fail instead. So a seccomp filter holds each call of tcsetattr(3) until the front has seen it.

// setModes are the ioctls behind tcsetattr. The last three are the variants for termios2, which not all architectures define.
var setModes = []uint32{unix.TCSETS, unix.TCSETSW, unix.TCSETSF, 0x402c542b, 0x402c542c, 0x402c542d}

// A heldCall is the kernel's struct seccomp_notif, and a callVerdict its struct seccomp_notif_resp.
type (
	heldCall struct {
		id     uint64
		thread uint32
		_      [20]byte
		args   [6]uint64
	}
	callVerdict struct {
		id    uint64
		_     [12]byte
		flags uint32
	}
)

// A modeChange is a call that is about to set the modes of the front's terminal.
type modeChange struct {
	group   int
	proceed chan<- struct{} // the receiver closes it
}

// announceModeChanges installs the filter in a helper, and sends its listener to watchModeChanges. Where the kernel refuses, only
// the signal remains.
func (p *process) announceModeChanges(socket *os.File) error {
	front, err := newWire(socket)
	if err != nil {
		return err
	}
	defer front.Close()
	if p.Unprivileged {
		_ = unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) // dropPrivileges reports a failure
	}
	code := []unix.SockFilter{
		{Code: bpfLoad, K: archOffset},
		{Code: bpfJumpIfEqual, K: nativeArch, Jt: 1},
		allowCall,
		{Code: bpfLoad, K: callOffset},
		{Code: bpfJumpIfEqual, K: unix.SYS_IOCTL, Jt: 1},
		allowCall,
		{Code: bpfLoad, K: secondArgOffset},
	}
	for _, request := range setModes {
		code = append(code, unix.SockFilter{Code: bpfJumpIfEqual, K: request, Jf: 1}, unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	// The second flag has no effect. It makes kernels before 5.7 refuse, some of which could not let a call proceed.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_TSYNC_ESRCH
	code = append(code, allowCall)
	fd, err := installFilterWith(code, flags|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV)
	if errors.Is(err, unix.EINVAL) { // before Linux 5.19, a signal can interrupt the whole wait
		fd, err = installFilterWith(code, flags)
	}
	if err != nil {
		return nil
	}
	listener := os.NewFile(fd, "seccomp")
	defer listener.Close()
	return front.send(message{}, listener)
}

// watchModeChanges sends the changes of a terminal's modes until the container has exited. Once ended is closed, they proceed at once.
func watchModeChanges(helper *wire, device uint64, changes chan<- modeChange, ended <-chan struct{}) {
	m, _ := helper.receive()
	_ = helper.Close()
	listener := m.file(0)
	if listener == nil {
		return
	}
	defer listener.Close()
	for hasCalls(listener) {
		var call heldCall
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, listener.Fd(), unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&call)))
		if errno == unix.EINTR || errno == unix.ENOENT { // a signal has interrupted this call or the held one
			continue
		}
		if errno != 0 { // the held calls then fail instead of hanging
			return
		}
		if call.isAbout(device) && !call.worksInBackground() {
			proceed := make(chan struct{})
			select {
			case changes <- modeChange{statOf(int(call.thread)).group, proceed}:
				<-proceed
			case <-ended:
			}
		}
		verdict := callVerdict{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
		for errno = unix.EINTR; errno == unix.EINTR; {
			_, _, errno = unix.Syscall(unix.SYS_IOCTL, listener.Fd(), unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&verdict)))
		}
	}
}

// hasCalls waits for a call. It reports false when no process with the filter is left.
func hasCalls(listener *os.File) bool {
	for {
		state := []unix.PollFd{{Fd: int32(listener.Fd()), Events: unix.POLLIN}}
		_, err := unix.Poll(state, -1)
		wasInterrupted := errors.Is(err, unix.EINTR) || state[0].Revents == unix.POLLERR // the latter while it waited for a lock
		if !wasInterrupted {
			return state[0].Revents&unix.POLLIN != 0
		}
	}
}

// isAbout reports whether the call's descriptor is a given terminal or /dev/tty.
func (c heldCall) isAbout(device uint64) bool {
	var file unix.Stat_t
	err := unix.Stat(fmt.Sprintf("/proc/%d/fd/%d", c.thread, int32(c.args[0])), &file)
	isTerminal := file.Rdev == device || file.Rdev == unix.Mkdev(5, 0)
	return err == nil && file.Mode&unix.S_IFMT == unix.S_IFCHR && isTerminal
}

// worksInBackground reports whether the caller blocks or ignores SIGTTOU, as Node.js does when it exits. Its call then needs no terminal.
// A caller that does the same with SIGTTIN gets the terminal regardless, because a read would fail without a signal.
func (c heldCall) worksInBackground() bool {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", c.thread))
	_, masks, _ := strings.Cut(string(status), "\nSigBlk:")
	var blocked, ignored uint64
	_, _ = fmt.Sscanf(masks, "%x\nSigIgn: %x", &blocked, &ignored)
	suppresses := func(sig unix.Signal) bool { return (blocked|ignored)&(1<<(sig-1)) != 0 }
	return suppresses(unix.SIGTTOU) && !suppresses(unix.SIGTTIN)
}
