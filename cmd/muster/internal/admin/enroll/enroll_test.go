package enroll

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/peer"
)

// startMunge runs a munged with a new key.
func startMunge(t *testing.T) Munge {
	t.Helper()
	if _, err := exec.LookPath("munged"); err != nil || os.Geteuid() != 0 {
		t.Skip("needs root and munged")
	}
	dir := t.TempDir()
	if err := os.WriteFile(dir+"/key", []byte(rand.Text()+rand.Text()), 0o400); err != nil {
		t.Fatal(err)
	}
	m := Munge{dir + "/s"}
	cmd := exec.CommandContext(t.Context(), "munged", "--foreground", "--force", "--key-file="+dir+"/key",
		"--socket="+m.Socket, "--pid-file="+dir+"/pid", "--seed-file="+dir+"/seed")
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() })
	return m
}

// startIssuer runs an issuer with a new CA. It accepts MUNGE if m is not nil.
func startIssuer(t *testing.T, m *Munge) string { return startIssuerIn(t, m, t.TempDir()) }

func startIssuerIn(t *testing.T, m *Munge, dir string) string {
	t.Helper()
	issuer := &peer.Issuer{Dir: dir, Life: time.Hour, Log: slog.New(slog.DiscardHandler)}
	if m != nil {
		issuer.Tokens = Realm{Munge: *m}.Handler(issuer.Dir, issuer.Log)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err := errors.Join(err, peer.Init(issuer.Dir)); err != nil {
		t.Fatal(err)
	}
	done := make(chan error)
	go func() { done <- issuer.Serve(t.Context(), l) }()
	t.Cleanup(func() { <-done })
	return l.Addr().String()
}

func TestJoin(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	site := startMunge(t)
	addr, keys := startIssuer(t, &site), t.TempDir()
	for range 2 { // a diskless node enrolls at every boot
		issued, err := Realm{Munge: site}.Join(ctx, addr, "node1")
		if err != nil {
			t.Fatal(err)
		}
		if err := issued.Write(keys); err != nil {
			t.Fatal(err)
		}
	}
	if !Enrolled(keys, "node1") || Enrolled(keys, "node2") || Enrolled(t.TempDir(), "node1") {
		t.Error("the certificate must count for node1 only")
	}

	refused := func(err error, want string) {
		t.Helper()
		if !errors.Is(err, peer.ErrDenied) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want a refusal with %q", err, want)
		}
	}
	_, err := Realm{Munge: startMunge(t)}.Join(ctx, addr, "node1")
	refused(err, "MUNGE keys")
	_, err = Realm{Munge: site}.Join(ctx, startIssuer(t, nil), "node1")
	refused(err, "--munge")
	for want, x := range map[string]struct{ uid, kind string }{
		"not root's": {"65534", kindRequest}, "another purpose": {"0", kindResponse},
	} {
		_, err := parseDecoded([]byte("UID:  someone ("+x.uid+")\n\n"+`{"kind":"`+x.kind+`"}`), kindRequest)
		refused(err, want)
	}
	credential, err := site.encode(ctx, message{Kind: kindRequest, Name: "node1"})
	if err == nil {
		_, err = post(ctx, addr, credential, unverified)
	}
	if err != nil {
		t.Fatal(err)
	}
	_, err = post(ctx, addr, credential, unverified) // a credential is valid once
	refused(err, "unmunge")
}

func TestExpiredCertificateEnrollsAgain(t *testing.T) {
	site, ca, keys := startMunge(t), t.TempDir(), t.TempDir()
	addr := startIssuerIn(t, &site, ca)
	issued, err := peer.Issue(ca, "node1", nil, 2*time.Second)
	if err == nil {
		err = issued.Write(keys)
	}
	if err != nil {
		t.Fatal(err)
	}
	id, err := peer.LoadIdentity(keys)
	if err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Until(id.Expires()))
	munge := func(context.Context) Realm { return Realm{Munge: site} }
	if err := renew(t.Context(), startIssuer(t, &site), keys, id, munge); !errors.Is(err, peer.ErrDenied) || Enrolled(keys, "node1") {
		t.Errorf("with another CA: %v", err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	KeepRenewed(ctx, addr, keys, id, munge, func() error { defer cancel(); return id.Reload() })
	if !Enrolled(keys, "node1") || time.Until(id.Expires()) < time.Minute {
		t.Errorf("the certificate in use expires at %v", id.Expires())
	}
}

func FuzzParseDecoded(f *testing.F) {
	root := "UID:  root (0)\n\n" + `{"kind":"` + kindRequest + `"}`
	f.Add([]byte(root))
	f.Add([]byte("UID:  ada (4711)\n\n" + root))
	f.Fuzz(func(t *testing.T, out []byte) {
		first, _, _ := bytes.Cut(out, []byte("\n"))
		if msg, err := parseDecoded(out, kindRequest); err == nil && (msg.Kind != kindRequest || !bytes.HasSuffix(first, []byte(" (0)"))) {
			t.Errorf("accepted %q", out)
		}
	})
}
