package userindex

import (
	"os"
	"path/filepath"
	"strconv"
)

const (
	// allowanceFile has the bytes that may be added before the directory is listed again. Earlier releases take it for a temporary file.
	allowanceFile = tempPrefix + "allowance"
	// maxAllowance also bounds the effect of updates that nodes have lost by writing at the same time.
	maxAllowance = Limit / 8
	// fewImages are listed for every new entry.
	fewImages = 4
)

// makeRoom trims the directory for a new entry, unless the last trimming has left enough room.
func (d Dir) makeRoom(charged int64) {
	file := filepath.Join(string(d), allowanceFile)
	text, _ := os.ReadFile(file)
	allowance, _ := strconv.ParseInt(string(text), 10, 64)
	if allowance < charged || allowance > maxAllowance {
		images, _ := d.List()
		if len(images) <= fewImages {
			_, _, _ = d.trim(images, Limit-charged)
			return
		}
		_, total, _ := d.trim(images, Limit-max(charged, maxAllowance))
		allowance = min(Limit-total, maxAllowance)
	}
	_ = os.WriteFile(file, strconv.AppendInt(nil, allowance-charged, 10), 0o600) // without it, the next entry lists the directory
}
