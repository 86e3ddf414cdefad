package compare

import "slices"

// generated are the paths that a mount adds to an image for Apptainer and Charliecloud.
var generated = []string{
	"/.singularity.d", "/.singularity.d/env", "/.singularity.d/env/10-docker2singularity.sh",
	"/.singularity.d/env/99-base.sh", "/.singularity.d/labels.json", "/.singularity.d/libs", "/.singularity.d/runscript",
	"/.singularity.d/startscript", "/ch", "/ch/environment",
}

// withoutGenerated returns got as it would be without the generated files, if it has all of them and want has none.
func withoutGenerated(got, want Listing) Listing {
	isGenerated := func(e Entry) bool { return slices.Contains(generated, e.Path) }
	rest := slices.DeleteFunc(slices.Clone(got), isGenerated)
	if len(got)-len(rest) != len(generated) || slices.ContainsFunc(want, isGenerated) {
		return got
	}
	if len(rest) > 0 && rest[0].Path == "/" {
		rest[0].Nlink -= 2 // the ".." of two directories
	}
	return rest
}
