package reports

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/enroll"
	"github.com/muster-hpc/muster/peer"
)

// Nodes tell only the controller about jobs that it did not run, because an agent cannot prove which user it acts for.
// MUNGE can, so the issuer on the controller serves reports to other nodes, which need neither an agent nor a certificate:
//
//  1. The user sends a request and a random key, in a MUNGE credential that only root can decode.
//  2. The issuer asks the controller's agent, and keeps the records of the credential's user.
//  3. It encrypts them with the key, which also proves that root has answered.

const (
	requestKind    = "muster-report-request/1"
	keySize        = 32
	maxRequest     = 1 << 20
	maxResponse    = 1 << 30
	maxParallel    = 4 // requests that the issuer works on; each can involve all nodes
	serviceTimeout = 5 * time.Minute
	dialTimeout    = 5 * time.Second
)

type serviceRequest struct {
	Kind    string                 `json:"kind"`
	Key     []byte                 `json:"key"`
	Request control.RecordsRequest `json:"request"`
}

type serviceResponse struct {
	Events []control.RecordsEvent `json:"events"`
	Code   int                    `json:"code,omitempty"`
	Error  string                 `json:"error,omitempty"`
}

func newCipher(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// Handler serves the records of agent to the users of a MUNGE realm. Root and the user IDs in admins see all jobs.
func Handler(munge enroll.Munge, agent Source, admins []string) http.Handler {
	slots := semaphore.NewWeighted(maxParallel)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		credential, err := io.ReadAll(io.LimitReader(r.Body, maxRequest))
		ctx, cancel := context.WithTimeout(r.Context(), serviceTimeout)
		defer cancel()
		deadline, connection := time.Now().Add(serviceTimeout), http.NewResponseController(w)
		if err == nil {
			err = errors.Join(connection.SetReadDeadline(deadline), connection.SetWriteDeadline(deadline))
		}
		if err == nil {
			err = slots.Acquire(ctx, 1)
		}
		var response []byte
		if err == nil {
			response, err = answer(ctx, munge, agent, admins, credential)
			slots.Release(1)
		}
		if err != nil {
			slog.Warn("a report request failed", "from", r.RemoteAddr, "cause", err)
			http.Error(w, "see the issuer's log", http.StatusUnauthorized)
			return
		}
		_, _ = w.Write(response)
	})
}

func answer(ctx context.Context, munge enroll.Munge, agent Source, admins []string, credential []byte) ([]byte, error) {
	uid, payload, err := munge.Decode(ctx, credential)
	if err != nil {
		return nil, err
	}
	var q serviceRequest
	if json.Unmarshal(payload, &q) != nil || q.Kind != requestKind {
		return nil, errors.New("the MUNGE credential was made for another purpose")
	}
	aead, err := newCipher(q.Key)
	if err != nil {
		return nil, err
	}
	for i, host := range q.Request.Hosts { // remote users do not choose the addresses that the controller connects to
		q.Request.Hosts[i] = control.HostName(host)
	}
	isAdmin := uid == 0 || slices.ContainsFunc(admins, func(admin string) bool {
		id, err := strconv.ParseUint(admin, 10, 32)
		return err == nil && uint32(id) == uid
	})
	var r serviceResponse
	err = agent.Records(ctx, q.Request, func(e control.RecordsEvent) { r.Events = append(r.Events, e) })
	if err == nil && !isAdmin {
		err = keepOwn(r.Events, int64(uid), q.Request.Job)
	}
	if err != nil {
		r = serviceResponse{Code: control.CodeOther, Error: "on the controller: " + err.Error()}
		if isNotFound(err) {
			r.Code, r.Error = control.CodeNotFound, err.Error()
		}
	}
	text, err := json.Marshal(r)
	return aead.Seal(nil, nil, text, nil), err
}

// keepOwn removes all that concerns other users than uid. It fails if that leaves nothing of a job.
func keepOwn(events []control.RecordsEvent, uid int64, job string) error {
	foreign := func(r control.Record) bool { return r.UID != uid }
	own, found := map[string]bool{}, false // by stage
	for _, e := range events {
		for _, h := range e.Hosts {
			for _, r := range h.Records {
				own[r.ID] = own[r.ID] || !foreign(r)
			}
		}
	}
	isHidden := func(r control.Record) bool {
		servedOwnStage := r.Job == "" && r.UID == 0 && own[r.ID] // a late node's agent does not know for whom it fetches
		return foreign(r) && !servedOwnStage
	}
	for i := range events {
		e := &events[i]
		e.Stages = slices.DeleteFunc(e.Stages, foreign)
		found = found || len(e.Stages) > 0
		for k := range e.Hosts {
			h := &e.Hosts[k]
			if slices.ContainsFunc(h.Records, foreign) { // Earlier covers the users of all records
				h.Records, h.Earlier = slices.DeleteFunc(h.Records, isHidden), nil
			}
		}
	}
	if job != "" && !found {
		return control.Errorf(control.CodeNotFound, "job %s: no stage of it by this user was found; "+
			"check the job ID, and note that only jobs with an image have a report, and without agents only if their home directory is writable", job)
	}
	return nil
}

// A Service is the Source that an issuer's Handler serves.
type Service struct {
	Addr  string // host:port
	Munge enroll.Munge
}

// Records implements Source.
func (s Service) Records(ctx context.Context, request control.RecordsRequest, each func(control.RecordsEvent)) error {
	r, err := s.call(ctx, request)
	if err != nil {
		return fmt.Errorf("the controller's report service (%s) is not available: %w", s.Addr, err)
	}
	if r.Error != "" {
		return &control.Error{Code: r.Code, Text: r.Error}
	}
	for _, e := range r.Events {
		each(e)
	}
	return nil
}

func (s Service) call(ctx context.Context, request control.RecordsRequest) (r serviceResponse, err error) {
	ctx, cancel := context.WithTimeout(ctx, serviceTimeout)
	defer cancel()
	key := make([]byte, keySize)
	_, _ = rand.Read(key) // never fails
	aead, err := newCipher(key)
	if err != nil {
		return r, err
	}
	payload, err := json.Marshal(serviceRequest{requestKind, key, request})
	if err != nil {
		return r, err
	}
	credential, err := s.Munge.Encode(ctx, payload)
	if err != nil {
		return r, err
	}
	sealed, err := s.post(ctx, credential)
	if err != nil {
		return r, err
	}
	text, err := aead.Open(nil, nil, sealed, nil)
	if err != nil {
		return r, errors.New("its response is not authentic")
	}
	return r, json.Unmarshal(text, &r)
}

func (s Service) post(ctx context.Context, credential []byte) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+s.Addr+peer.ReportsPath, bytes.NewReader(credential))
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{
		DisableKeepAlives: true, DialContext: (&net.Dialer{Timeout: dialTimeout}).DialContext, TLSHandshakeTimeout: dialTimeout,
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, // MUNGE and the key authenticate both sides
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	switch response.StatusCode {
	case http.StatusOK:
		return io.ReadAll(io.LimitReader(response.Body, maxResponse))
	case http.StatusUnauthorized:
		return nil, errors.New("it refused this node's MUNGE credential")
	}
	return nil, errors.New("the issuer runs without --munge, or needs a restart after an upgrade")
}
