#!/bin/sh
# licenses.sh DIR copies the license of everything that is linked into muster to DIR. Run it in the checkout.
set -eu
out=$1

# copy_licenses SOURCE NAME copies those of one directory.
copy_licenses() {
	find "$1/" -maxdepth 1 -type f ! -name '*.go' \
		\( -iname 'licen[sc]e*' -o -iname 'copying*' -o -iname 'notice*' -o -name PATENTS \) \
		-exec install -D -m 644 -t "$out/$2" {} +
}

# require_licenses also fails if there are none.
require_licenses() {
	copy_licenses "$1" "$2"
	[ -d "$out/$2" ] || { echo "$2 has no license file in $1" >&2; exit 1; }
}

linked() { "${GO:-go}" list -deps -f "{{if .Module}}$1{{end}}" ./cmd/muster ./cmd/step; }

require_licenses "$("${GO:-go}" env GOROOT)" go
require_licenses costmodel/testdata cost-model-data
modules=$(linked '{{.Module.Path}} {{.Module.Dir}}')
packages=$(linked '{{.ImportPath}} {{.Dir}}')
echo "$modules" | sort -u | while read -r name dir; do require_licenses "$dir" "$name"; done
echo "$packages" | while read -r name dir; do copy_licenses "$dir" "$name"; done
