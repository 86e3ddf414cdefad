package imagefile

import (
	"encoding/binary"
	"errors"
	"io"

	"github.com/sylabs/sif/v2/pkg/sif"
)

const (
	descriptorTableField = 88   // offset in the SIF header of the descriptors' count, offset and size
	maxDescriptors       = 4096 // Apptainer writes 48
)

// systemPartition returns the offset and architecture of the squashfs that is the root of a SIF.
func systemPartition(r *io.SectionReader) (offset int64, arch string, err error) {
	// The library allocates as many descriptors as the header claims.
	var table struct{ Count, Offset, Size uint64 }
	if err := binary.Read(io.NewSectionReader(r, descriptorTableField, 24), binary.LittleEndian, &table); err != nil {
		return 0, "", invalid("SIF header: %w", err)
	}
	if table.Count > maxDescriptors || max(table.Offset, table.Size) > uint64(r.Size()) {
		return 0, "", invalid("SIF descriptor table is out of bounds")
	}
	f, err := sif.LoadContainer(readOnly{r})
	if err != nil {
		return 0, "", invalid("SIF: %w", err)
	}
	if overlays, _ := f.GetDescriptors(sif.WithPartitionType(sif.PartOverlay)); len(overlays) > 0 {
		return 0, "", unsupported("the SIF has an embedded overlay; build it without one")
	}
	d, err := f.GetDescriptor(sif.WithPartitionType(sif.PartPrimSys))
	if err != nil {
		return 0, "", unsupported("the SIF has no primary system partition (OCI-SIF and data containers are not read)")
	}
	fsType, _, arch, err := d.PartitionMetadata()
	if err != nil || fsType != sif.FsSquash {
		return 0, "", unsupported("the SIF's system partition is %v; only unencrypted squashfs is read", fsType)
	}
	if arch == "unknown" {
		arch = ""
	}
	return d.Offset(), arch, nil
}

// readOnly adapts a reader to sif.ReadWriter.
type readOnly struct{ *io.SectionReader }

func (readOnly) Write([]byte) (int, error) { return 0, errors.ErrUnsupported }
func (readOnly) Truncate(int64) error      { return errors.ErrUnsupported }
