package service

import (
	"fmt"
	"net"
	"net/http"
	"net/http/pprof"
	"net/netip"
	"time"
)

// startProfiler serves Go's profiles under /debug/pprof/. There is no authentication, so addr must be on loopback.
func startProfiler(addr string) (*http.Server, error) {
	host, _, _ := net.SplitHostPort(addr)
	if ip, _ := netip.ParseAddr(host); host != "localhost" && !ip.IsLoopback() {
		return nil, fmt.Errorf("%w: agent.pprof is %q: use a loopback address and port, such as 127.0.0.1:6060",
			ErrConfig, addr)
	}
	l, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, fmt.Errorf("agent.pprof: %w", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /debug/pprof/", pprof.Index)
	mux.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("GET /debug/pprof/trace", pprof.Trace)
	s := &http.Server{Addr: l.Addr().String(), Handler: mux, ReadHeaderTimeout: 5 * time.Second, IdleTimeout: time.Minute}
	go func() { _ = s.Serve(l) }() // returns on Close
	return s, nil
}
