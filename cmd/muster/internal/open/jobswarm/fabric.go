package jobswarm

import (
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"

	"github.com/muster-hpc/muster/peer"
)

// A fabric is a node's fast network. The zero value says that none is known.
type fabric struct {
	Exists bool
	Addr   netip.Addr   // invalid if the fabric carries no IP
	Subnet netip.Prefix // invalid for network.data, whose subnets are known to reach each other
}

// fabricInterface matches the interfaces of InfiniBand, Omni-Path and Slingshot.
var fabricInterface = regexp.MustCompile(`^(ib[oPps]?|hsn)\d`)

// findFabric returns the first of the configured networks that this node is on. Without any, it goes by interface names.
func findFabric(configured []string) (fabric, error) {
	for _, network := range configured {
		switch addr, _ := netip.ParseAddr(network); {
		case addr.IsUnspecified():
			return fabric{}, nil
		case addr.IsLoopback(): // no interface lists them all
			return fabric{Exists: true, Addr: addr}, nil
		case addr.IsValid():
			network = netip.PrefixFrom(addr, addr.BitLen()).String()
		}
		if addr, _, err := peer.ChooseAddr(network); err == nil {
			return fabric{Exists: true, Addr: addr}, nil
		}
	}
	if len(configured) > 0 {
		return fabric{}, fmt.Errorf("this node has no address in network.data %v", configured)
	}
	interfaces, _ := net.Interfaces() // without them, no fabric is known
	interfaces = slices.DeleteFunc(interfaces, func(i net.Interface) bool { return !fabricInterface.MatchString(i.Name) })
	for _, i := range interfaces {
		addr, subnets, _ := peer.ChooseAddr(i.Name)
		for _, subnet := range subnets {
			if subnet.Contains(addr) && i.Flags&net.FlagRunning != 0 {
				return fabric{true, addr, subnet}, nil
			}
		}
	}
	return fabric{Exists: len(interfaces) > 0}, nil
}
