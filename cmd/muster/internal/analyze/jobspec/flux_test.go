package jobspec

import (
	"fmt"
	"strings"
	"testing"
)

const fluxEight = bash + "#flux: -N8\n"

// fluxExamples have the same form as examples.
var fluxExamples = []struct{ text, want string }{
	{bash + "set -e\n  # FLUX: -xN=4 -t 1.5 # -N9\n\n  # FLUX: -o muster.image=a", "4 90 [{a 0}]"},
	{"#flux: --nslots 1 -t 0.5d -Smuster.image=a\nx", "1 43200 [{a 0}]"},
	{"#!/usr/bin/lua\n-- flux: -N2 -t infinity --setattr=.system.muster.image=a", "2 0 [{a 0}]"},
	{"#!/usr/bin/python3\n'''\nflux: -N2 -S duration=30 -o muster.image=a\n'''", "2 30 [{a 0}]"},
	{fluxEight + "#flux: -t 0 -o muster='''\n#flux: {\"image\": \"a\",\n#flux: \"mount\": \"m:/m\"}\n#flux: '''", "8 0 [{a 0} {m 0}]"},
	{fluxEight + "#flux: --conf=\"\"\"\n#flux: -N2\n#flux: \"\"\"\n#flux: -o muster.image=a", "8 0 [{a 0}]"},
	{fluxEight + "#flux: --conf='''\nx", "line 3: a quote"},
	{fluxEight + "#flux: -x \\\n#flux: -N2", "line 3: a backslash"},
	{fluxEight + "#flux: -o muster.image=$I", "does not expand"},
	{fluxEight + "#flux: --cwd=/w\nflux run -N8 --cwd sub muster run ./a x\nmuster run b.sif", "8 0 [{/w/sub/a 0} {/w/b.sif 1}]"},
	{eight + "cat >job <<X\n#flux: -N$N\nX\nsrun muster run a", "8 0 [{a 0}]"},

	{fluxEight + "flux run -N2 -x muster exec --writable a muster run b", "8 0 [{a 2}]"},
	{fluxEight + "flux run -N2 -x muster -q run --entry -te A=b --bind /x a muster run b", "8 0 [{a 2}]"},
	{fluxEight + "id=$(flux -v submit -N2 --wait apptainer exec docker://a x)", "8 0 [{a 2}]"},
	{fluxEight + "flux mini run -n3 -o muster.image=a -S muster.image=b --env muster.image=c x", "8 0 [{a 3}]"},
	{fluxEight + "flux run -N8 -o muster.mount=m:/m -o muster.mount=n:/n -o 'muster.image=\"a\"' x", "8 0 [{a 0} {n 0}]"},
	{fluxEight + `I=a; flux run -N8 -o muster.mount=m:/m -o "muster={\"image\": \"$I\"}" x`, "8 0 [{a 0}]"},
	{fluxEight + "flux run -o ^muster=options.json x", "line 3: the image"},
	{fluxEight + "flux run --dry-run -o muster.image=a x\nflux run -S user.muster.image=a x", "names no container image"},

	{fluxEight + "flux run -N2 muster run a\nflux run -N3 muster run a", "8 0 [{a 3}]"},
	{fluxEight + "flux submit -N2 muster run a\nflux submit -N3 muster run a", "8 0 [{a 5}]"},
	{fluxEight + "flux submit --cc=1-2,7 -N2 --watch -o muster.image=a x {cc}", "8 0 [{a 6}]"},
	{fluxEight + "for i in $L; do flux submit -N1 muster run a; done\nflux submit -N1 muster run b", "8 0 [{a 0} {b 1}]"},
	{fluxEight + "flux bulksubmit -N{1} -o muster.image=a:{} x ::: 1 2 ::: 1 2", "8 0 [{a:1 3} {a:2 3}]"},
	{fluxEight + "flux bulksubmit -N1 muster run {1} ::: x y z :::+ a b", "8 0 [{a 2} {b 1}]"},
	{fluxEight + "ls | flux bulksubmit -N1 muster run a {}\nflux bulksubmit -N1 muster run b {} ::: *.in", "8 0 [{a 0} {b 0}]"},
	{fluxEight + "flux bulksubmit -o muster.image={} x :::: images", "line 3: the image"},

	{fluxEight + "flux batch -N4 -o muster.image=a --wrap 'flux run muster run a; flux run -N2 muster run b'", "8 0 [{a 4} {b 2}]"},
	{fluxEight + "flux alloc -N4 flux run -n8 -o muster.image=a x\nflux -p batch -o muster.image=b next.sh", "8 0 [{a 4}]"},
	{fluxEight + "flux batch -N4 --wrap 'flux submit --cc=1-9 -N1 muster run a'", "8 0 [{a 4}]"},
	{fluxEight + "flux batch -N4 --wrap 'flux submit -N1 muster run a; flux submit -N2 muster run a'", "8 0 [{a 3}]"},
	{bash + "cat >job <<X\n#flux: -N$N\nX\nsrun --image=a x", "0 0 [{a 0}]"},
	{bash + "srun --image=a x\n# flux: submit it", "0 0 [{a 0}]"},
	{eight + "srun --image=a x\nmuster run \"$1\" x\nmuster run $OPTS b", "8 0 [{a 0}]"},
	{bash + "flux batch -N4 -t 1h -o muster.image=a job.sh", "4 3600 [{a 0}]"},

	{"resources: [{type: node, count: 2}]\nattributes: {system: {muster: {image: a, mount: 'm:/m'}}}", "2 0 [{a 0} {m 0}]"},
	{"kind: MiniCluster\nspec: {size: 4, containers: [image: a], services: [image: s, image: a], flux: {container: {image: f}}}", "4 0 [{a 0} {f 0} {s 1}]"},
}

func TestInitImage(t *testing.T) {
	for text, want := range map[string]string{
		"v1alpha2\nspec: {}": fluxViewImage,
		"v1alpha2\nspec: {flux: {container: {disable: true}}}": fluxViewImage,
		"v1alpha2\nspec: {flux: {container: {image: f}}}":      "",
		"v1alpha1\nspec: {}": "",
	} {
		j, err := parse("kind: MiniCluster\napiVersion: flux-framework.org/"+text, onlyPWD)
		if err != nil || j.InitImage != want {
			t.Errorf("%s gives %+v, %v", text, j, err)
		}
	}
}

func TestNestedBulkSubmissionsAreBounded(t *testing.T) {
	level := "flux bulksubmit eval $A ::: " + strings.Repeat("x ", 500)
	j, err := parse(fluxEight+"A='"+strings.Replace(level, "$A", `"$A"`, 1)+"'\neval $A", onlyPWD)
	if err != nil || !strings.Contains(fmt.Sprint(j.skipped), "too many jobs") {
		t.Errorf("%+v, %v", j, err)
	}
}

// FuzzDirectiveWords checks that any text is read back after it has been quoted.
func FuzzDirectiveWords(f *testing.F) {
	f.Add(`-o a='''{"b": 1}''' c\ d#e`)
	f.Fuzz(func(t *testing.T, text string) {
		_, _ = fluxDirectives("#flux:" + text)
		words, err := directiveWords(`"` + strings.NewReplacer(`\`, `\\`, `"`, `\"`).Replace(text) + `"`)
		if err != nil || len(words) != 1 || words[0] != text {
			t.Errorf("%q, %v", words, err)
		}
	})
}

func TestScriptWithoutDirectivesGetsTheNodesOfItsSteps(t *testing.T) {
	for script, want := range map[string]int{
		"flux run -N16 apptainer run a.sif\nflux run -N32 -n512 apptainer run b.sif": 32,
		"flux submit -N4 --cc=1-8 apptainer run a.sif":                               32,
		"srun -n1 prepare\nsrun -n512 apptainer run a.sif":                           0,
		"srun -N1 prepare\nsrun -N$NODES apptainer run a.sif":                        0,
		"srun -N1 prepare\nmpirun apptainer run a.sif":                               0,
		"#PBS -l select=8\nsrun -N2 apptainer run a.sif":                             0,
	} {
		j, err := parse("#!/bin/sh\n"+script, func(string) string { return "" })
		if err != nil {
			t.Fatal(err)
		}
		j.AssumeNodes()
		if isNoted := strings.Contains(strings.Join(j.Notes, " "), "muster assumes"); j.Nodes != want || isNoted != (want > 0) {
			t.Errorf("%s: %+v", script, j)
		}
	}
}
