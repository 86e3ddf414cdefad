package report_test

import (
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/report"
)

// The first node's link carries 3 MB/s. It fetches a part of the image for all, so every node's reads wait for it.
func TestOneSlowLinkDelaysAllReads(t *testing.T) {
	for name, c := range map[string]struct {
		nodes       int
		othersFetch int64
		fromPeers   time.Duration
	}{"all nodes fetch": {4, 5e6, 6 * second}, "only that node fetches": {4, 0, 6 * second}, "it fetches for one other node": {2, 0, 4 * second}} {
		stage, hosts := stageOf(c.nodes)
		stage.Asked = control.Mounted
		for i := range hosts {
			r := &hosts[i].Records[0]
			r.State.Took, r.State.Phases, r.Work = second/5, nil, control.Work{}
			r.State.Bytes = control.Sources{Origin: c.othersFetch, Peer: 16e6}
			slowest := control.PeerWork{Host: "node0000", Waited: c.fromPeers, Bytes: 5e6, OthersRate: float64(c.nodes-2) * 500e6}
			r.Waits = control.Waits{Reads: 9 * second, Work: control.Work{Origin: time.Duration(c.othersFetch * 50), Peer: c.fromPeers, Paced: 15e6, SlowestPeer: slowest}}
			r.Waits.Origin = r.Waits.Work.Origin
		}
		slow := &hosts[0].Records[0]
		slow.State.Bytes.Origin = 5e6
		slowest := control.PeerWork{Host: "node0001", Waited: 7 * second, Bytes: 4e6, OthersRate: float64(c.nodes-2) * 0.5e6}
		slow.Waits = control.Waits{Reads: 8 * second, Origin: 6 * second, Work: control.Work{Origin: 6 * second, Peer: 7 * second, Paced: 14e6, SlowestPeer: slowest}}
		r, err := report.Of(stage, hosts, 0)
		if err != nil {
			t.Fatal(err)
		}
		if r.Reads.Source != "network link of node node0000" {
			t.Errorf("%s: the reads waited for the %s", name, r.Reads.Source)
		}
	}
}

// A node needs a second longer to mount, because its piece from one slow peer was late. Its other peers sent 900 MB/s.
func TestAFastPeerClearsANodesLink(t *testing.T) {
	stage, hosts := stageOf(4)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Phases, r.State.Bytes = second/5, nil, control.Sources{Peer: 12e6}
		r.Work = control.Work{Peer: second / 30, Paced: 12e6}
	}
	late := &hosts[2].Records[0]
	late.State.Took, late.Work.Peer = second, 700*time.Millisecond
	late.Work.SlowestPeer = control.PeerWork{Host: "node0001", Waited: 700 * time.Millisecond, Bytes: 5e5, OthersRate: 900e6}
	if r, err := report.Of(stage, hosts, 0); err != nil || len(r.Slow) != 1 || r.Slow[0].Cause == report.CauseLink {
		t.Errorf("%+v, %v", r.Slow, err)
	}
}

// Every node waits 10 s for slow senders. Those with a second parent got 110 MB/s from it, and the registry sent 100 MB/s.
func TestSlowSendersDoNotMakeReceiversSlow(t *testing.T) {
	stage, hosts := stageOf(4)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Phases, r.State.Bytes = nil, control.Sources{Origin: 10e6, Peer: 50e6}
		slowest := control.PeerWork{Host: hosts[(i+1)%2].Host, Waited: 10 * second, Bytes: 20e6, OthersRate: float64(min(i, 1)) * 110e6}
		r.Work = control.Work{Origin: second / 10, Peer: 10 * second, Paced: 50e6, SlowestPeer: slowest}
	}
	oneParent := &hosts[0].Records[0]
	oneParent.State.Bytes.Origin, oneParent.Work.Origin = 0, 0
	if r, err := report.Of(stage, hosts, 0); err != nil || len(r.Delays) != 1 || r.Delays[0].Kind == report.CauseLink {
		t.Errorf("%+v, %v", r.Delays, err)
	}
}

// The figures are those of a real job, in which the links of the first two nodes carried 25 Mbit/s.
func TestBothSlowLinksAreNamed(t *testing.T) {
	const ms = time.Millisecond
	stage, hosts := stageOf(4)
	stage.Job = "slurm-1"
	for i, w := range []control.Work{
		{Origin: 4828 * ms, Peer: 6649 * ms, SlowestPeer: control.PeerWork{Host: "node0002", Waited: 6464 * ms, Bytes: 6.8e6, OthersRate: 1e6}},
		{Origin: 5159 * ms, Peer: 6622 * ms, SlowestPeer: control.PeerWork{Host: "node0002", Waited: 6516 * ms, Bytes: 7.1e6, OthersRate: 1.3e6}},
		{Origin: 283 * ms, Peer: 3599 * ms, SlowestPeer: control.PeerWork{Host: "node0001", Waited: 3321 * ms, Bytes: 4.7e6, OthersRate: 1911e6}},
		{Origin: 233 * ms, Peer: 4111 * ms, SlowestPeer: control.PeerWork{Host: "node0001", Waited: 4582 * ms, Bytes: 6.4e6, OthersRate: 1902e6}},
	} {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Bytes, r.Work = 7200*ms, control.Sources{Peer: 14e6, Origin: 6e6}, w
		r.Work.Paced, r.State.Phases = 14e6, r.State.Phases[:2]
		r.State.Phases = append(r.State.Phases, control.Phase{Name: control.PointIndexed, Start: 7200 * ms, End: 7200 * ms})
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || !strings.Contains(r.Delays[0].Cause, "nodes node[0000-0001] received") || !strings.Contains(r.Delays[0].Remedy, "'--exclude=node0000,node0001'") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// The figures are those of a real job, whose last node had a slow link to the others, and a fast one to the file system.
func TestFastFileSystemDoesNotClearANodesLink(t *testing.T) {
	const ms = time.Millisecond
	for _, lateness := range []time.Duration{1400 * ms, 2900 * ms} {
		stage, hosts := stageOf(4)
		stage.Job, stage.Image, stage.Asked = "slurm-1", "/home/ada/llama", control.Mounted
		for i := range hosts {
			r := &hosts[i].Records[0]
			r.State.Took, r.State.Phases, r.State.Mount, r.Work = 270*ms, nil, "/mnt", control.Work{}
			r.State.Bytes, r.StartWait = control.Sources{Origin: 8e6, Peer: 24e6}, &control.StartWait{Spans: []control.Phase{{End: 270 * ms}}, SharedDir: true}
			slowest := control.PeerWork{Host: "node0003", Waited: lateness, Bytes: 2e6, OthersRate: 500e6}
			r.Waits = control.Waits{Reads: 3400 * ms, Work: control.Work{Origin: 150 * ms, Peer: 1200 * ms, Paced: 21e6, SlowestPeer: slowest}}
		}
		slow := &hosts[3].Records[0].Waits
		slow.Reads, slow.Work.Peer = 9400*ms, 10400*ms
		slow.Work.SlowestPeer = control.PeerWork{Host: "node0001", Waited: 9900 * ms, Bytes: 7.6e6, OthersRate: 0.9e6}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || r.Reads.Source != "network link of node node0003" {
			t.Errorf("%v, %+v", err, r.Reads)
		}

		slow.Work = control.Work{}
		r, err = report.Of(stage, hosts, 0)
		if err != nil || strings.Contains(r.Delays[0].Remedy, "--image-ready") { // srun refuses that option without an image
			t.Errorf("%v, %+v", err, r.Delays)
		}
	}
}

// The figures are those of a real job. The registry's link carried 100 Mbit/s, and that of the first node 60, which made it 5.3 s for 3.6.
func TestLinkThatOutlastsTheRegistryIsNamed(t *testing.T) {
	const ms = time.Millisecond
	stage, hosts := stageOf(4)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Bytes = 5300*ms, control.Sources{Peer: 31e6, Origin: 10e6}
		r.State.Phases = append(r.State.Phases[:2], control.Phase{Name: control.PointIndexed, Start: 5300 * ms, End: 5300 * ms})
		slowest := control.PeerWork{Host: "node0000", Waited: 2500 * ms, Bytes: 10e6, OthersRate: 1500e6}
		r.Work = control.Work{Origin: 2900 * ms, Peer: 1400 * ms, Paced: 31e6, SlowestPeer: slowest}
		if i == 0 {
			slowest = control.PeerWork{Host: "node0002", Waited: 4370 * ms, Bytes: 11e6, OthersRate: 3.2e6}
			r.Work = control.Work{Origin: 4100 * ms, Peer: 4700 * ms, Paced: 31e6, SlowestPeer: slowest}
		}
		r.StartWait = &control.StartWait{Spans: []control.Phase{{End: 5300 * ms}}, Fetching: r.Work.Origin}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Delays[0].Kind != report.CauseLink || !strings.Contains(r.Delays[0].Cause, "node0000") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// All links carry 50 Mbit/s. Two nodes have each fetched the whole image, and passed it on to the other two.
func TestSlowLinksAreSeenByTheNodesThatUsedThem(t *testing.T) {
	stage, hosts := stageOf(4)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Phases = append(r.State.Phases[:2], control.Phase{Name: control.PointIndexed, Start: 10 * second, End: 10 * second})
		r.State.Bytes, r.Work = control.Sources{Peer: 41e6}, control.Work{Peer: 9 * second, Paced: 41e6}
		if i%2 == 0 {
			r.State.Bytes, r.Work = control.Sources{Origin: 41e6}, control.Work{Origin: 9 * second}
		}
		r.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Fetching: r.Work.Origin}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Delays[0].Kind != report.CauseLink {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// The figures are those of a real job whose links all carried 50 Mbit/s. The first node sent most, and so more slowly than the other seed.
func TestSlowLinksAreNamedBesideABusySender(t *testing.T) {
	const ms = time.Millisecond
	stage, hosts := stageOf(4)
	fromFirst := control.PeerWork{Host: "node0000", Waited: 9500 * ms, Bytes: 17e6, OthersRate: 6.2e6}
	for i, c := range []struct {
		origin int64
		work   control.Work
	}{
		{41e6, control.Work{Origin: 8300 * ms}},
		{0, control.Work{Peer: 8210 * ms, Paced: 38e6, SlowestPeer: fromFirst}},
		{20e6, control.Work{Origin: 3600 * ms, Peer: 11020 * ms, Paced: 21e6}},
		{0, control.Work{Peer: 7050 * ms, Paced: 37e6, SlowestPeer: fromFirst}},
	} {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Bytes, r.Work = 13400*ms, control.Sources{Origin: c.origin, Peer: c.work.Paced}, c.work
		r.State.Phases = append(r.State.Phases[:2], control.Phase{Name: control.PointIndexed, Start: 13400 * ms, End: 13400 * ms})
		r.StartWait = &control.StartWait{Spans: []control.Phase{{End: 13400 * ms}}, Fetching: r.Work.Origin}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Delays[0].Kind != report.CauseLink || strings.Contains(r.Delays[0].Remedy, "exclude") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// Nearly all nodes fetch the whole image from a slow registry.
func TestFewReceiversAreNotMostNodes(t *testing.T) {
	stage, hosts := stageOf(64)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Phases = append(r.State.Phases[:2], control.Phase{Name: control.PointIndexed, Start: 10 * second, End: 10 * second})
		r.State.Bytes, r.Work = control.Sources{Origin: 41e6}, control.Work{Origin: 9 * second}
		if i < 2 {
			r.State.Bytes, r.Work = control.Sources{Peer: 41e6}, control.Work{Peer: 9 * second, Paced: 41e6}
		}
		r.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Fetching: r.Work.Origin}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Delays[0].Kind != report.CauseOrigin {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// The first node reads nothing, and downloads over a slow link in the background. The others' reads wait for the registry.
func TestLinkThatDelayedNoReadDoesNotClearTheRegistry(t *testing.T) {
	stage, hosts := stageOf(4)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Phases, r.State.Bytes = 3*second, nil, control.Sources{Origin: 10e6, Peer: 30e6}
		r.Waits = control.Waits{Reads: 10 * second, Origin: 10 * second, Work: control.Work{Origin: 10 * second, Peer: second / 10, Paced: 30e6}}
		if i == 0 {
			r.Waits = control.Waits{Work: control.Work{Origin: 30 * second, Peer: 30 * second, Paced: 30e6}}
		}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Reads.Source != "registry" || strings.Contains(r.Delays[0].Remedy, "exclude") {
		t.Errorf("%v, %+v, %+v", err, r.Reads, r.Delays)
	}
}

// The figures are those of a real job. The registry needed 6.7 s, but the first node's link fell to 10 Mbit/s after 4 s.
func TestLinkThatSlowsDuringTheDownloadIsNamed(t *testing.T) {
	const ms = time.Millisecond
	stage, hosts := stageOf(4)
	stage.Job = "slurm-1"
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Bytes = 13700*ms, control.Sources{Peer: 23e6, Origin: 8e6}
		r.State.Phases = append(r.State.Phases[:2], control.Phase{Name: control.PointIndexed, Start: 13700 * ms, End: 13700 * ms})
		slowest := control.PeerWork{Host: "node0000", Waited: 1880 * ms, Bytes: 7.8e6, OthersRate: 1400e6}
		r.Work = control.Work{Origin: 5600 * ms, Peer: 1780 * ms, Paced: 23e6, SlowestPeer: slowest}
		if i == 0 {
			slowest = control.PeerWork{Host: "node0001", Waited: 5360 * ms, Bytes: 9.2e6, OthersRate: 3.3e6}
			r.Work = control.Work{Origin: 13100 * ms, Peer: 5100 * ms, Paced: 23e6, SlowestPeer: slowest}
		}
		r.StartWait = &control.StartWait{Spans: []control.Phase{{End: 13700 * ms}}, Fetching: r.Work.Origin}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || strings.Contains(r.Delays[0].Cause, "bottleneck") || !strings.Contains(r.Delays[0].Remedy, "'--exclude=node0000'") {
		t.Errorf("%v, %+v", err, r.Delays)
	}

	// In another run, its peers had nearly finished by then.
	hosts[0].Records[0].Work = control.Work{Origin: 13100 * ms, Peer: 1530 * ms, Paced: 23e6}
	r, err = report.Of(stage, hosts, 0)
	if err != nil || !strings.HasSuffix(r.Delays[0].Cause, "unless the link of node node0000 was slow") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// One node receives 10 GB from its peers a little more slowly than the others, which may have been after the reads.
func TestLinkIsNamedBesideTheRegistryOnlyIfItsReadsWaitedLonger(t *testing.T) {
	for othersWait, isNamed := range map[time.Duration]bool{10 * second: false, 7 * second: true} {
		stage, hosts := stageOf(4)
		for i := range hosts {
			r := &hosts[i].Records[0]
			r.State.Took, r.State.Phases, r.State.Bytes = second/5, nil, control.Sources{Origin: 3e9, Peer: 10e9}
			r.Waits = control.Waits{Reads: othersWait, Origin: othersWait, Work: control.Work{Origin: 60 * second, Peer: 8 * second, Paced: 10e9}}
			if i == 0 {
				r.Waits.Reads, r.Waits.Work.Peer = 10*second, 11100*time.Millisecond
			}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || r.Reads.Source != "registry" || strings.Contains(r.Delays[0].Remedy, "exclude") != isNamed {
			t.Errorf("the others waited %v: %v, %+v, %+v", othersWait, err, r.Reads, r.Delays)
		}
	}
}

// The bytes are those of a real job. The second node's link carried 32 Mbit/s inbound, and the registry was fast.
func TestSoleFetcherWithoutPeerDataLeavesItsLinkInDoubt(t *testing.T) {
	stage, hosts := stageOf(2)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Phases, r.State.Bytes = second/5, nil, control.Sources{Peer: 98e6}
		r.Waits = control.Waits{Reads: 20 * second, Origin: 20 * second, Work: control.Work{Peer: second / 10, Paced: 82e6}}
		if i == 1 {
			r.State.Bytes, r.Waits.Work = control.Sources{Origin: 82e6}, control.Work{Origin: 20 * second}
		}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || !strings.HasSuffix(r.Delays[0].Cause, "registry, unless a node's link was slow") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// The second node's upload is slow, which also delays its own requests to the registry.
func TestPeerThatTwoNodesHaveLeftIsNamedBesideTheRegistry(t *testing.T) {
	stage, hosts := stageOf(4)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Phases, r.State.Bytes = second/5, nil, control.Sources{Origin: 30e6, Peer: 50e6}
		r.Waits = control.Waits{Reads: 4 * second, Origin: 3 * second, Work: control.Work{Origin: 3 * second, Peer: second / 10, Paced: 50e6}}
		if i%2 == 0 {
			r.State.Late = []control.LatePeer{{Host: "node0001", Why: "too slow, far behind the other sources", Waited: 3 * second}}
		}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || !strings.HasSuffix(r.Delays[0].Cause, "unless the link of node node0001 was slow") {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

func TestPeerThatWasLeftAfterTheStartIsNotNamedForIt(t *testing.T) {
	for _, afterReady := range []bool{false, true} {
		stage, hosts := stageOf(4)
		for i := range hosts {
			r := &hosts[i].Records[0]
			r.State.Took, r.State.Bytes = 10*second, control.Sources{Origin: 10e6, Peer: 30e6}
			r.State.Phases = append(r.State.Phases[:2], control.Phase{Name: control.PointIndexed, Start: 10 * second, End: 10 * second})
			r.Work = control.Work{Origin: 9 * second, Peer: second / 10, Paced: 30e6}
			r.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Fetching: r.Work.Origin}
			if i%2 == 0 {
				r.State.Late = []control.LatePeer{{Host: "node0001", Why: "far behind the other sources", Waited: 3 * second, AfterReady: afterReady}}
			}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || strings.Contains(r.Delays[0].Cause, "node0001") == afterReady {
			t.Errorf("after the start: %v: %v, %+v", afterReady, err, r.Delays)
		}
	}
}

// The first node has only probed the registry, and the job has ended before the download.
func TestProbeDoesNotClearTheRegistry(t *testing.T) {
	for _, probed := range []int64{0, 28, 54e3} {
		stage, hosts := stageOf(2)
		for i := range hosts {
			r := &hosts[i].Records[0]
			r.State.Took, r.State.Phases, r.State.Bytes = second/10, nil, control.Sources{Peer: 37e6, Origin: probed}
			r.Waits = control.Waits{Reads: 8 * second, Origin: second / 50, Work: control.Work{Origin: second / 50, Peer: second / 20, Paced: 26e6}}
			if i == 1 {
				r.State.Bytes = control.Sources{Origin: 26e6}
				r.Waits = control.Waits{Reads: 7900 * time.Millisecond, Origin: 8 * second, Work: control.Work{Origin: 8 * second}}
			}
		}
		r, err := report.Of(stage, hosts, 0)
		if err != nil || !strings.HasSuffix(r.Delays[0].Cause, "registry, unless a node's link was slow") {
			t.Errorf("after %d bytes: %v, %+v", probed, err, r.Delays)
		}
	}
}

func TestProbesDoNotHideTheOnlyFetchersSlowLink(t *testing.T) {
	stage, hosts := stageOf(3)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Bytes = 10*second, control.Sources{Origin: 28, Peer: 50e6}
		r.State.Phases = append(r.State.Phases[:2], control.Phase{Name: control.PointIndexed, Start: 10 * second, End: 10 * second})
		r.Work = control.Work{Origin: second / 50, Peer: 9 * second, Paced: 50e6}
		if i == 0 {
			r.State.Bytes.Origin, r.Work.Origin = 50e6, 9*second
		}
		r.StartWait = &control.StartWait{Spans: []control.Phase{{End: 10 * second}}, Fetching: r.Work.Origin}
	}
	r, err := report.Of(stage, hosts, 0)
	if err != nil || r.Delays[0].Kind != report.CauseLink {
		t.Errorf("%v, %+v", err, r.Delays)
	}
}

// Two nodes got their data from a slow sender. One of them has also probed the registry, at the rate that latency allows for 4 kB.
func TestAProbeDoesNotShowASlowLink(t *testing.T) {
	stage, hosts := stageOf(6)
	for i := range hosts {
		r := &hosts[i].Records[0]
		r.State.Bytes = control.Sources{Origin: 25e6, Peer: 75e6}
		r.Work = control.Work{Origin: second / 4, Peer: second, Paced: 75e6}
		if i >= 4 {
			r.State.Bytes, r.Work = control.Sources{Peer: 100e6}, control.Work{Peer: 10 * second, Paced: 100e6}
		}
	}
	probing := &hosts[5].Records[0]
	probing.State.Bytes.Origin, probing.Work.Origin = 4096, second/100
	if r, err := report.Of(stage, hosts, 0); err != nil || len(r.Delays) != 1 || r.Delays[0].Kind == report.CauseLink {
		t.Errorf("%+v, %v", r.Delays, err)
	}
}

// The figures are those of a real job. One of its two nodes got half of the image from a slow node outside the job.
func TestSlowOutsiderIsNotTheJobsLinks(t *testing.T) {
	stage, hosts := stageOf(2)
	first, other := &hosts[0].Records[0], &hosts[1].Records[0]
	slowest := control.PeerWork{Host: "outsider", Waited: 9 * second, Bytes: 61e6, OthersRate: 1064e6}
	first.State.Bytes, first.Work = control.Sources{Peer: 123e6}, control.Work{Peer: 9 * second, Paced: 123e6, SlowestPeer: slowest}
	other.State.Bytes, other.Work = control.Sources{Origin: 60e6, Peer: 63e6}, control.Work{Origin: second / 6, Peer: second / 4, Paced: 63e6}
	if r, err := report.Of(stage, hosts, 0); err != nil || len(r.Delays) != 1 || r.Delays[0].Kind == report.CauseLink {
		t.Errorf("%+v, %v", r.Delays, err)
	}
}

// The figures are those of a real job, whose links all carried 40 Mbit/s.
func TestEquallySlowLinksCastDoubtOnTheRegistry(t *testing.T) {
	const ms = time.Millisecond
	stage, hosts := stageOf(4)
	stage.Asked = control.Mounted
	for i, n := range []struct {
		took         time.Duration
		origin       int64
		start, later control.Work
	}{
		{2300 * ms, 14e6, control.Work{Origin: 1200 * ms, OriginLater: 12e6, Peer: 1050 * ms, Paced: 5.6e6}, control.Work{Origin: 4900 * ms, Peer: 3900 * ms, Paced: 22e6}},
		{900 * ms, 12e6, control.Work{OriginLater: 12e6, Peer: 86 * ms, Paced: 0.7e6}, control.Work{Origin: 4500 * ms, Peer: 2800 * ms, Paced: 24e6}},
		{600 * ms, 0, control.Work{}, control.Work{Peer: 700 * ms, Paced: 28e6}},
		{1900 * ms, 15e6, control.Work{Origin: 1400 * ms, OriginLater: 10.8e6, Peer: 860 * ms, Paced: 2.9e6}, control.Work{Origin: 4300 * ms, Peer: 1400 * ms, Paced: 17e6}},
	} {
		r := &hosts[i].Records[0]
		r.State.Took, r.State.Phases, r.State.Bytes, r.Work = n.took, nil, control.Sources{Origin: n.origin, Peer: 24e6}, n.start
		r.Waits = control.Waits{Reads: 6500 * ms, Origin: n.later.Origin - n.start.Origin, Work: n.later}
	}
	hosts[2].Records[0].Waits.Reads = 6900 * ms
	r, err := report.Of(stage, hosts, 0)
	if err != nil || !strings.HasSuffix(r.Delays[0].Cause, "unless a node's link was slow") {
		t.Errorf("%+v, %v", r.Delays, err)
	}
	for _, s := range r.Slow {
		if s.Cause == report.CauseLink {
			t.Errorf("one of the equal links is blamed: %+v", s)
		}
	}
}
