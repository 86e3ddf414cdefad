package jobswarm

import (
	"bytes"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func TestReservedPortsAreAvoided(t *testing.T) {
	for env, reserved := range map[string][]portRange{
		"MASTER_PORT=29501 APP_PORTS=20000-29390,29510-31999": {{20000, 29390}, {29500, 29501}, {29510, 31999}},
		"SLURM_STEP_RESV_PORTS=20010-20011":                   {{20000, 32767}},
		"PMI_CONTROL_PORT=20010 APP_PORTS=64000-65400":        {{20000, 32767}, {64000, 65400}},
	} {
		ports := usablePorts(strings.Fields(env))
		for range 100 {
			port := int(ports.take("key"))
			if port == 0 || slices.ContainsFunc(reserved, portRange{port, port}.overlaps) {
				t.Fatalf("%s: got port %d", env, port)
			}
			reserved = append(reserved, portRange{port, port})
		}
	}
	if port := usablePorts([]string{"APP_PORTS=1-29399,29401-29499,29501-65535"}).take("key"); port != 0 {
		t.Errorf("got PyTorch's port %d", port)
	}
}

func TestRosterPrefersACommonFabric(t *testing.T) {
	ip := netip.MustParseAddr
	on := func(s string) fabric { p := netip.MustParsePrefix(s); return fabric{true, p.Addr(), p.Masked()} }
	const named = "{map[0:10.1.0.1:7 1:10.1.0.2:8] "
	for fabrics, want := range map[[2]fabric]string{
		{}:                                     named + "false [1] [0]}",
		{on("10.2.0.1/24"), on("10.2.0.2/24")}: "{map[0:10.2.0.1:7 1:10.2.0.2:8] false [1] [0]}",
		{on("10.2.0.1/24"), on("10.3.0.2/24")}: named + "true [1] [0]}",
		{on("10.2.0.1/24"), {}}:                named + "true [1] [0]}",
		{{Exists: true}, {Exists: true}}:       named + "true [1] [0]}",
	} {
		got := rosterOf([]arrival{
			{registration{Node: 0, Port: 7, Fabric: fabrics[0], HasPart: true}, ip("127.0.0.1"), ip("127.0.0.1"), t.Context(), nil},
			{registration{Node: 1, Port: 8, Fabric: fabrics[1], HasLayers: true}, ip("10.1.0.2"), ip("10.1.0.1"), t.Context(), nil},
		})
		if fmt.Sprint(got) != want {
			t.Errorf("%v: got %v, want %s", fabrics, got, want)
		}
	}
}

func TestMessagesOfOtherJobsAreRefused(t *testing.T) {
	own, other := rendezvous{key: []byte("a")}, rendezvous{key: []byte("b")}
	b := own.encode(registration{Port: 7})
	if own.decode(bytes.NewReader(b), 1, new(registration)) != nil || other.decode(bytes.NewReader(b), 1, new(registration)) == nil {
		t.Error("want only the job's own key to be accepted")
	}
}

func TestOnlyDroppedConnectionsMeanAFirewall(t *testing.T) {
	for state, want := range map[string]string{"listens": "", "has ended": "", "drops": "the task on c cannot reach the one on b"} {
		var plain net.ListenConfig
		plain.SetMultipathTCP(false) // such a socket takes no filter
		l, err := plain.Listen(t.Context(), "tcp", "127.0.0.1:0")
		must(t, err)
		defer l.Close()
		switch state {
		case "has ended":
			l.Close()
		case "drops":
			raw, err := l.(*net.TCPListener).SyscallConn()
			must(t, err)
			dropAll := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET}}
			must(t, raw.Control(func(fd uintptr) {
				err = unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &dropAll)
			}))
			must(t, err)
		}
		r := rendezvous{nodes: []string{"absent", "b", "c"}, self: 2}
		got := r.checkFirewall(t.Context(), roster{Addrs: map[int]netip.AddrPort{1: netip.MustParseAddrPort(l.Addr().String()), 2: {}}})
		if !strings.HasPrefix(got, want) || (got == "") != (want == "") {
			t.Errorf("the next node %s: %q", state, got)
		}
	}
}
