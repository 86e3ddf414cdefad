package lazyfs

import (
	"bytes"
	"errors"
	"fmt"
	"strconv"
)

// ErrProfile says that bytes are not an encoded profile.
var ErrProfile = errors.New("not a profile")

const (
	profileHeader = "muster profile 1\n"
	maxInflated   = 1 << 56   // bytes of a layer
	maxEncoded    = 1<<20 | 1 // 16k ranges take about 400 KiB

	// Releases up to 0.3.0 refuse rows that add up to more than MaxProfileBytes, and skip those of layers that the image does not have.
	// The end of a longer profile is therefore written in pages instead of bytes, with pagedLayer added to each layer's number.
	pagedLayer = 1 << 15
	// maxPages bounds the sum of those rows. Rounding adds up to two pages to each.
	maxPages = maxRecorded/profilePage + 2*MaxProfileRanges
)

// Encode writes p as text: a header line with the version, then "layer start end" for each range, decimal. If p has more than
// MaxProfileBytes, its later ranges are rounded to pages.
func (p Profile) Encode() []byte {
	beginning, rest := p, Profile{}
	if p.Bytes() > MaxProfileBytes {
		beginning, rest = p.split(MaxProfileBytes - maxPages)
	}
	b := []byte(profileHeader)
	for _, r := range beginning.Ranges {
		b = appendRow(b, r)
	}
	for i, r := range rest.Ranges {
		if len(beginning.Ranges)+i < MaxProfileRanges { // splitting may have added one
			b = appendRow(b, ProfileRange{r.Layer + pagedLayer, r.Start / profilePage, (r.End + profilePage - 1) / profilePage})
		}
	}
	return b
}

func appendRow(b []byte, r ProfileRange) []byte {
	b = strconv.AppendInt(b, int64(r.Layer), 10)
	b = strconv.AppendInt(append(b, ' '), r.Start, 10)
	b = strconv.AppendInt(append(b, ' '), r.End, 10)
	return append(b, '\n')
}

// DecodeProfile reads what Encode wrote, and nothing else: whatever it accepts encodes to the same bytes, unless it has rows in pages.
func DecodeProfile(b []byte) (Profile, error) {
	if len(b) > maxEncoded {
		return Profile{}, fmt.Errorf("%w: %d bytes", ErrProfile, len(b))
	}
	rest, ok := bytes.CutPrefix(b, []byte(profileHeader))
	if !ok {
		return Profile{}, fmt.Errorf("%w: begins with %.20q", ErrProfile, b)
	}
	var p Profile
	var total int64
	paged := false
	for len(rest) > 0 {
		line, tail, ok := bytes.Cut(rest, []byte("\n"))
		if !ok {
			return Profile{}, fmt.Errorf("%w: cut", ErrProfile)
		}
		rest = tail
		r, ok := parseRow(line)
		if !ok {
			return Profile{}, fmt.Errorf("%w: line %.60q", ErrProfile, line)
		}
		total += r.End - r.Start
		if len(p.Ranges) == MaxProfileRanges || total > MaxProfileBytes {
			return Profile{}, fmt.Errorf("%w: profile exceeds the size limit", ErrProfile)
		}
		if r.Layer >= pagedLayer {
			r, paged = ProfileRange{r.Layer - pagedLayer, r.Start * profilePage, r.End * profilePage}, true
		}
		p.Ranges = append(p.Ranges, r)
	}
	if paged {
		return p.Merge(), nil // joins the range that Encode has split, and applies the bounds
	}
	return p, nil
}

func parseRow(line []byte) (_ ProfileRange, ok bool) {
	var n [3]int64
	fields := bytes.Split(line, []byte(" "))
	if len(fields) != len(n) {
		return ProfileRange{}, false
	}
	for i, f := range fields {
		v, err := strconv.ParseInt(string(f), 10, 64)
		if err != nil || strconv.FormatInt(v, 10) != string(f) || v < 0 || v > maxInflated {
			return ProfileRange{}, false
		}
		n[i] = v
	}
	tooManyPages := n[0] >= pagedLayer && n[2] > maxInflated/profilePage
	return ProfileRange{int(n[0]), n[1], n[2]}, n[0] < 2*pagedLayer && n[1] < n[2] && !tooManyPages
}
