package enroll

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"time"

	"github.com/muster-hpc/muster/peer"
)

// Munge is the local munged, reached through the munge and unmunge programs.
type Munge struct {
	Socket string // empty: MUNGE's default
}

// A message is the payload of a credential. Kind keeps credentials made for other purposes from being accepted.
type message struct {
	Kind  string `json:"kind"`
	Nonce string `json:"nonce"`
	Name  string `json:"name,omitempty"`
	Token string `json:"token,omitempty"`
}

const (
	kindRequest  = "muster-enroll-request/1"
	kindResponse = "muster-enroll-response/1"
	// firstCredentialError is EMUNGE_BAD_CRED: unmunge's exit codes from here on reject the credential itself.
	firstCredentialError = 8
)

func (m Munge) encode(ctx context.Context, msg message) ([]byte, error) {
	payload, err := json.Marshal(msg)
	if err != nil {
		return nil, err
	}
	return m.Encode(ctx, payload)
}

// Encode returns a credential of the calling user that only root can decode.
func (m Munge) Encode(ctx context.Context, payload []byte) ([]byte, error) {
	return m.run(ctx, payload, "munge", "--restrict-uid=0", "--cipher=aes128")
}

func (m Munge) unmunge(ctx context.Context, credential []byte) ([]byte, error) {
	out, err := m.run(ctx, credential, "unmunge", "--keys=UID")
	var exit *exec.ExitError
	if errors.As(err, &exit) && exit.ExitCode() >= firstCredentialError {
		err = fmt.Errorf("%w: %w; check that MUNGE keys and clocks agree", peer.ErrDenied, err)
	}
	return out, err
}

// Decode verifies a credential, and returns the user who made it.
func (m Munge) Decode(ctx context.Context, credential []byte) (uid uint32, payload []byte, err error) {
	out, err := m.unmunge(ctx, credential)
	if err != nil {
		return 0, nil, err
	}
	return splitDecoded(out)
}

func (m Munge) decode(ctx context.Context, credential []byte, kind string) (message, error) {
	out, err := m.unmunge(ctx, credential)
	if err != nil {
		return message{}, err
	}
	return parseDecoded(out, kind)
}

// uidHeader is what unmunge prints before the payload.
var uidHeader = regexp.MustCompile(`\AUID: +[^\n]* \((0|[1-9]\d*)\)\n\n`)

func splitDecoded(out []byte) (uid uint32, payload []byte, err error) {
	header := uidHeader.FindSubmatch(out)
	if header == nil {
		return 0, nil, fmt.Errorf("%w: the MUNGE credential names no user", peer.ErrDenied)
	}
	id, err := strconv.ParseUint(string(header[1]), 10, 32)
	return uint32(id), out[len(header[0]):], err
}

func parseDecoded(out []byte, kind string) (msg message, err error) {
	uid, payload, err := splitDecoded(out)
	if err != nil || uid != 0 {
		return message{}, fmt.Errorf("%w: the MUNGE credential is not root's", peer.ErrDenied)
	}
	if json.Unmarshal(payload, &msg) != nil || msg.Kind != kind {
		return message{}, fmt.Errorf("%w: the MUNGE credential was made for another purpose", peer.ErrDenied)
	}
	return msg, nil
}

func (m Munge) run(ctx context.Context, input []byte, program string, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	if m.Socket != "" {
		args = append(args, "--socket="+m.Socket)
	}
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stdin, cmd.Stderr, cmd.WaitDelay = bytes.NewReader(input), &stderr, time.Second
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %s", program, err, bytes.TrimSpace(stderr.Bytes()))
	}
	return out, nil
}
