package open

import (
	"crypto/rand"
	"os"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/launch"
	"github.com/muster-hpc/muster/cmd/muster/internal/open/jobswarm"
)

// A soloRecord is the history record of a job's start on a single node without an agent, for which no swarm keeps one.
// It is only saved once reads have waited, so that the fast starts of an array or a loop do not load the home directory.
type soloRecord struct {
	jobswarm.Recorder
	image  *image.Image
	record control.Record
}

func newSoloRecord(job, name string) *soloRecord {
	host, _ := os.Hostname() // A report can do without the name.
	host, _, _ = strings.Cut(host, ".")
	s := &soloRecord{record: control.Record{
		ID: job + "/" + rand.Text(), Job: job, Image: name, UID: int64(os.Geteuid()), Asked: control.Mounted, Hosts: []string{host},
		Began: time.Now(), State: control.HostState{Host: host, Phase: control.PhaseDone, Ready: control.Mounted},
	}}
	s.Launch, s.Records = launch.Launch{Job: job, Nodes: []string{host}, Self: host}, s.current
	return s
}

// opened completes the record. It must be called before the image is served.
func (s *soloRecord) opened(img *image.Image) {
	r := &s.record
	s.image, r.Digest, r.Layers, r.State.Took = img, img.Resolved.Digest, len(img.Resolved.Layers), time.Since(r.Began)
	for _, layer := range img.Resolved.Layers {
		r.State.Total += layer.Size
	}
}

func (s *soloRecord) current(readWait time.Duration) []control.Record {
	r, fetched := s.record, s.image.Fetched()
	r.State.Bytes = control.Sources{Origin: fetched.OriginBytes, OriginRequests: fetched.OriginRequests}
	r.Waits = control.Waits{Reads: readWait, Origin: readWait}
	return []control.Record{r}
}
