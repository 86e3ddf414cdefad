package estimate

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
)

// MaxByFile is how many images are compared by file at most. Each costs the download of its index.
const MaxByFile = 32

// Contents returns the published file digests of images. An entry is nil for sizes, files and directories. The result is nil
// for more than MaxByFile images, or if fewer than two have digests.
func (open Opener) Contents(ctx context.Context, args []string, platform string) ([]*image.Contents, error) {
	if len(args) < 2 || len(args) > MaxByFile {
		return nil, nil
	}
	list, known := make([]*image.Contents, len(args)), 0
	for i, arg := range args {
		if repositoryOf(arg) == "" {
			continue
		}
		repo, err := open(arg)
		if err != nil {
			return nil, err
		}
		img, err := repo.Resolve(ctx, platform)
		if err != nil {
			return nil, err
		}
		list[i] = image.ReadContents(ctx, repo, img)
		if list[i].Known() {
			known++
		}
	}
	if known < 2 {
		return nil, ctx.Err()
	}
	return list, ctx.Err()
}

// repositoryOf is empty for sizes, files and directories.
func repositoryOf(arg string) string {
	ref, err := origin.ParseReference(arg)
	if err != nil || isSizes(arg) || ref.IsFile() {
		return ""
	}
	return ref.Name()
}

// HasVersions reports whether two different arguments name images of one repository.
func HasVersions(args []string) bool {
	first := map[string]string{}
	for _, arg := range args {
		name := repositoryOf(arg)
		if other, seen := first[name]; seen && name != "" && other != arg {
			return true
		}
		first[name] = arg
	}
	return false
}

// FileSavings are what one host saves on a series of images by reading unchanged files from earlier versions. Like those of
// shared layers, they count only bytes and rate.
type FileSavings struct {
	ByLayer float64 `json:"bytes_sharing_layers"` // to fetch
	ByFile  float64 `json:"bytes_sharing_files"`
	Rate    float64 `json:"rate"` // B/s
	Seconds float64 `json:"saved_s"`
	Hosts   int     `json:"hosts"`
	Cost    float64 `json:"saved_usd,omitempty"` // of all hosts; 0 without a price
}

// SaveByFile works out the savings on a schedule of positions in contents, of which a host fetches byLayer bytes if it keeps
// whole layers. price is per host and hour.
func SaveByFile(contents []*image.Contents, schedule []int, byLayer, rate float64, hosts int, price float64) *FileSavings {
	s := &FileSavings{ByLayer: byLayer, ByFile: byLayer, Rate: rate, Hosts: hosts}
	var earlier []*image.Contents
	for _, i := range schedule {
		if c := contents[i]; c != nil && !slices.Contains(earlier, c) {
			s.ByFile -= float64(c.ReusedAfter(earlier))
			earlier = append(earlier, c)
		}
	}
	s.Seconds = (s.ByLayer - s.ByFile) / rate
	s.Cost = s.Seconds / 3600 * price * float64(hosts)
	return s
}

func (s *FileSavings) String() string {
	if s.ByFile >= s.ByLayer {
		return "Reusing unchanged files saves nothing: muster does so only between similar images of one repository."
	}
	var b strings.Builder
	fmt.Fprintf(&b, "Reusing unchanged files, muster fetches %s per node instead of %s. That saves %.0f %%, %s at %.1f MB/s",
		units.Bytes(s.ByFile), units.Bytes(s.ByLayer), 100*(1-s.ByFile/s.ByLayer), units.Seconds(s.Seconds), s.Rate/1e6)
	if s.Cost > 0 {
		fmt.Fprintf(&b, ", and %s on %s", units.Dollars(s.Cost), units.Count(s.Hosts, "node"))
	}
	return b.String() + "."
}

// NoFileDigests explains why images are compared by layer only.
var NoFileDigests = fmt.Sprintf("Files are not compared: that needs 2 to %d images with file digests, which 'muster index push' publishes.", MaxByFile)

// compareFiles adds what reusing files saves, if the images include versions of one repository.
func (r *Result) compareFiles(ctx context.Context, open Opener, refs []string, platform string) error {
	if !HasVersions(refs) {
		return nil
	}
	contents, err := open.Contents(ctx, refs, platform)
	if err != nil || contents == nil {
		r.Notes = append(r.Notes, NoFileDigests)
		return err
	}
	schedule := make([]int, len(refs))
	for i := range schedule {
		schedule[i] = i
	}
	r.Files = SaveByFile(contents, schedule, r.Sharing.Shared, r.Sharing.Rate, r.Hosts, r.Sharing.HourlyPrice/float64(r.Hosts))
	return nil
}

// PerHour returns the price of one host, or 0 if no flag gives one.
func (p Pricing) PerHour() (float64, error) {
	if p.Instance == "" && p.Price == "" {
		return 0, nil
	}
	instance, err := p.Find("")
	if err != nil {
		return 0, err
	}
	price, err := p.Parameter(instance)
	return price.Mid, err
}
