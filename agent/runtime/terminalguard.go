package runtime

import (
	"io"
	"os"
	"os/exec"
	"os/signal"
	"strconv"

	"golang.org/x/sys/unix"
)

// guardName as os.Args[0] makes this program the process of a terminalGuard.
const guardName = "muster-tty"

// A terminalGuard is a process that returns the terminal to the front's process group if SIGKILL ends the front while the container
// has it. An interactive shell would take it back itself, but a script does not. The stage cannot name a group outside its PID namespace.
type terminalGuard struct{ cmd *exec.Cmd }

// startTerminalGuard guards tty while it is lent to a process group. It returns nil if it fails.
func startTerminalGuard(tty controllingTerminal, borrower int) *terminalGuard {
	cmd := &exec.Cmd{Path: selfExe, Args: []string{guardName, strconv.Itoa(borrower)}, Dir: "/", Stdout: tty.File}
	_, err := cmd.StdinPipe() // stays open until Wait, or until this process dies
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil
	}
	return &terminalGuard{cmd}
}

// stop accepts nil.
func (g *terminalGuard) stop() {
	if g != nil {
		_ = g.cmd.Process.Kill()
		_ = g.cmd.Wait()
	}
}

func guardMain() {
	signal.Ignore(unix.SIGINT, unix.SIGQUIT, unix.SIGTERM, unix.SIGTSTP, unix.SIGTTIN, unix.SIGTTOU)
	borrower, _ := strconv.Atoi(os.Args[1])
	tty := controllingTerminal{os.Stdout}
	_, _ = io.Copy(io.Discard, os.Stdin)
	if group := tty.foreground(); group == borrower || hasExited(group) {
		tty.setForeground(unix.Getpgrp())
		_ = unix.Kill(0, unix.SIGCONT) // the script may have tried to read already
	}
}
