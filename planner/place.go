package planner

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"slices"
)

// Rendezvous sorts members by a hash of each with key, the highest first, and gives the first n (all, if there are fewer). Hosts that agree
// about members agree about the result, and a member more or less moves nothing else.
func Rendezvous(key string, members []string, n int) []string {
	type weight struct {
		sum  [sha256.Size]byte
		name string
	}
	order := func(a, b weight) int {
		if c := bytes.Compare(b.sum[:], a.sum[:]); c != 0 {
			return c
		}
		return cmp.Compare(a.name, b.name)
	}
	var all []weight
	var b []byte
	trimmed := false // all[:n] were the best at some point, so nothing behind all[n-1] can win
	for _, m := range members {
		b = append(append(append(b[:0], m...), 0), key...) // names have no NUL
		if w := (weight{sha256.Sum256(b), m}); !trimmed || order(w, all[n-1]) < 0 {
			all = append(all, w)
		}
		if len(all) == 2*n {
			slices.SortFunc(all, order)
			all, trimmed = all[:n], true
		}
	}
	slices.SortFunc(all, order)
	list := make([]string, min(n, len(all)))
	for i := range list {
		list[i] = all[i].name
	}
	return list
}

// Resolver is the host that makes a job's JobSpec; the others ask it, and in its absence the next one. hosts are the job's.
func Resolver(job string, hosts []string) []string {
	return Rendezvous("resolver\x00"+job, hosts, 3)
}

// chooseIndexers gives the layers without a ztoc to hosts, the large ones first and to different hosts. The next job of the same image on the same hosts finds
// each with the host that has built its table: neither the job's name nor what the resolver has by now changes who does which.
func (p *Plan) chooseIndexers() {
	var layers []int
	missing := false
	for i, b := range p.spec.Blobs {
		if b.Kind == Layer {
			layers = append(layers, i)
			missing = missing || b.Ztoc == ""
		}
	}
	if !missing {
		return
	}
	slices.SortStableFunc(layers, func(a, b int) int { return cmp.Compare(p.spec.Blobs[b].Size, p.spec.Blobs[a].Size) })
	var names []string
	for pass := 0; names == nil; pass++ { // slow hosts only where there is no other
		for _, h := range p.spec.Hosts {
			if pass > 0 || !h.Slow {
				names = append(names, h.Name)
			}
		}
	}
	for _, name := range Rendezvous("indexer\x00"+string(p.spec.Manifest), names, len(names)) {
		p.index = append(p.index, p.number[name])
	}
	p.turn = map[int]int{}
	for k, b := range layers {
		if p.spec.Blobs[b].Ztoc == "" {
			p.turn[b] = k % len(p.index)
		}
	}
}

// Indexers are n hosts (fewer, if there are fewer) that build the table of a layer that has none: the first does, the next ones in its place
// should it go, or as a second opinion. Empty for a blob that needs no table.
func (p *Plan) Indexers(blob, n int) []int {
	at, ok := p.turn[blob]
	if !ok {
		return nil
	}
	list := make([]int, min(n, len(p.index)))
	for i := range list {
		list[i] = p.index[(at+i)%len(p.index)]
	}
	return list
}

// Indexer is the host that builds the table of a layer that has none, or -1.
func (p *Plan) Indexer(blob int) int {
	if l := p.Indexers(blob, 1); len(l) == 1 {
		return l[0]
	}
	return -1
}
