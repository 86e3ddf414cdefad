package runtime

import (
	"errors"
	"fmt"
	"os"
	"testing"
)

func TestUserSyntax(t *testing.T) {
	s := &stage{root: t.TempDir()}
	const passwd = "root:x:0:0::/root:/bin/sh\n#old:x:7:9::/old:\nbroken:x:no:1::/:\napp:x:7:8::/app:/bin/sh\r\n"
	if err := errors.Join(os.Mkdir(s.root+"/etc", 0o755), os.WriteFile(s.root+passwdFile, []byte(passwd), 0o644),
		os.WriteFile(s.root+groupFile, []byte("app:x:8:\nvideo:x:44:other,app\n"), 0o644)); err != nil {
		t.Fatal(err)
	}
	for who, want := range map[string]string{
		"":          "0 0 [] /root",
		"app":       "7 8 [44] /app",
		"7":         "7 8 [44] /app",
		"app:":      "7 8 [44] /app",
		"app:video": "7 44 [] /app",
		":video":    "0 44 [] /root",
		"5:6":       "5 6 [] /",
		"5":         "5 0 [] /",
		"broken":    `user "broken" is not in the image's /etc/passwd`,
		"app:audio": `group "audio" is not in the image's /etc/group`,
	} {
		var p process
		home, err := s.identity(who, &p)
		got := fmt.Sprint(p.UID, p.GID, p.Groups, " ", home)
		if err != nil {
			got = err.Error()
		}
		if got != want {
			t.Errorf("%q: %s, want %s", who, got, want)
		}
	}
	for _, who := range []string{"-1", "4294967296", "0:-1"} {
		if _, err := s.identity(who, new(process)); err == nil {
			t.Errorf("%q is accepted", who)
		}
	}
}
