package account

import (
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"strings"
	"syscall"
	"testing"
)

func TestClearedEnvironmentGetsItsHome(t *testing.T) {
	if os.Getenv("PRINT_HOME") != "" {
		RestoreHome()
		fmt.Printf("[%s]\n", os.Getenv("HOME"))
		return
	}
	uid := os.Geteuid()
	cmd := exec.Command("/proc/self/exe", "-test.run=^"+t.Name()+"$")
	cmd.Dir, cmd.Env = "/", []string{"PRINT_HOME=1"}
	if uid == 0 {
		uid = 1
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 1, Gid: 1}}
	}
	who, err := user.LookupId(fmt.Sprint(uid))
	if err != nil {
		t.Skip("needs an account")
	}
	out, err := cmd.CombinedOutput()
	if err != nil || !strings.Contains(string(out), "["+who.HomeDir+"]") {
		t.Errorf("got %s, %v; want %s", out, err, who.HomeDir)
	}
}
