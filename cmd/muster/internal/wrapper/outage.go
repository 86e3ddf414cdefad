package wrapper

import (
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/container/apptainer"
	"github.com/muster-hpc/muster/cmd/muster/internal/open"
)

// wasRegistryDown reports whether this node's last lookup in the image's registry has failed; see open.Outage.
func (c *call) wasRegistryDown() bool {
	st := openExistingStore(c.opener.Config)
	if st == nil {
		return false
	}
	defer st.Close()
	ref, err := origin.ParseReference(c.ImageArg())
	return err == nil && open.OutageOf(st, ref).IsKnown()
}

func (c *call) recordRegistryDown(down bool) {
	st, err := c.opener.Config.OpenStore()
	if err != nil {
		return
	}
	defer st.Close()
	ref, _ := origin.ParseReference(c.ImageArg()) // the lookup has parsed it
	open.OutageOf(st, ref).Record(down)
}

// isCached reports whether the image can start without its registry. last is the entry that its name has last led to.
func (c *call) isCached(last apptainer.Entry) bool {
	_, hasLayers := c.withAllLayers(last)
	return hasLayers || last.Find() != "" || c.isInStore()
}

// withAllLayers returns the source of an entry, and whether Apptainer's cache has all its layers.
func (c *call) withAllLayers(e apptainer.Entry) (source, bool) {
	s, img, err := c.recordedSource(e)
	return s, err == nil && s.withCache(c.opener).IsInApptainersCache(img)
}
