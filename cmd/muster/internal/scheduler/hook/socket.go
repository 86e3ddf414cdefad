package hook

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"path/filepath"
	"strings"
	"time"
)

// The agent runs Slurm's prologs and epilogs, because starting muster takes longer than most of them. The hook scripts
// call jobhooks/slurm/spank/ask.c, which forwards arguments and environment, prints the output, and runs muster itself
// if it receives no exit code. Only the agent's own user may run hooks; SlurmUser may only send notices.
//
// A request is a native-endian uint32 length, then the arguments, an empty string and the environment, each terminated
// by NUL. The response is the hook's output, in which NUL '+' is a heartbeat and NUL DIGIT the exit code.

// MaxRequest limits a request or a response, in bytes.
const MaxRequest = 4 << 20

// Socket returns the path of the hooks' socket, given the agent's.
func Socket(agent string) string { return filepath.Join(filepath.Dir(agent), "hooks.sock") }

// CallServer sends a request without an environment, and returns the output as an error unless the exit code is 0.
func CallServer(socket string, timeout time.Duration, args ...string) error {
	c, err := net.DialTimeout("unix", socket, timeout)
	if err != nil {
		return err
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(timeout))
	request := strings.Join(args, "\x00") + "\x00\x00"
	_, _ = c.Write(append(binary.NativeEndian.AppendUint32(nil, uint32(len(request))), request...)) // no answer follows a failure
	response, _ := io.ReadAll(io.LimitReader(c, MaxRequest))
	output, code, answered := strings.Cut(strings.ReplaceAll(string(response), "\x00+", ""), "\x00")
	switch {
	case !answered:
		return errors.New("the agent did not respond: check that hooks.slurm-user in its configuration is Slurm's SlurmUser")
	case code != "0":
		return errors.New(strings.TrimSpace(strings.TrimPrefix(output, "muster: ")))
	}
	return nil
}
