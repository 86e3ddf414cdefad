package cuda

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"testing"
)

func TestSatisfies(t *testing.T) {
	const image = "cuda>=12.4 brand=tesla,driver>=470,driver<471 brand=nvidia,driver>=535,driver<536"
	for _, c := range []struct {
		expression, driver string
		want               bool
	}{
		{image, "550.54.15", true},
		{image, "580.65.06", true},
		{image, "535.183.01", true},
		{image, "545.23.08", false},
		{image, "525.60.13", false},
		{"cuda>=14", "999.1", true}, // a driver newer than this program
		{"cuda>=12.10", "575.51.03", false},
		{"CUDA=12.2.0", "535.183.01", true},
		{"driver!=535.183.1", "535.183.01", false},
		{"driver>535,driver<=535.183.01,", "535.183.01", true},
		{"arch>=9.0", "535.183.01", true},
		{" ", "535.183.01", true},
	} {
		if got, err := Satisfies(c.expression, c.driver, Implements(c.driver)); err != nil || got != c.want {
			t.Errorf("%q with driver %s: %v, %v", c.expression, c.driver, got, err)
		}
	}
	for _, invalid := range []string{"12.4", "cuda>=", "cuda=>12", "cuda>=twelve", "cuda >= 12"} {
		if _, err := Satisfies(invalid, "535.183.01", "12.2"); err == nil {
			t.Errorf("%q is accepted", invalid)
		}
	}
}

// libraryWithNote returns an ELF file that has only NVIDIA's note.
func libraryWithNote(description string) []byte {
	const names, owner = "\x00.note.cuda.fwd_compatibility\x00", "NVIDIA Corporation\x00"
	var note bytes.Buffer
	_ = binary.Write(&note, binary.LittleEndian, [3]uint32{uint32(len(owner)), uint32(len(description) + 1), 1})
	note.WriteString(owner + "\x00" + description + "\x00")
	const headers = 64 + 3*64
	header := elf.Header64{Version: 1, Shoff: 64, Ehsize: 64, Shentsize: 64, Shnum: 3, Shstrndx: 1}
	copy(header.Ident[:], "\x7fELF\x02\x01\x01")
	var file bytes.Buffer
	_ = binary.Write(&file, binary.LittleEndian, header)
	_ = binary.Write(&file, binary.LittleEndian, [3]elf.Section64{
		1: {Type: uint32(elf.SHT_STRTAB), Off: headers, Size: uint64(len(names))},
		2: {Name: 1, Type: uint32(elf.SHT_NOTE), Off: headers + uint64(len(names)), Size: uint64(note.Len())},
	})
	return append(append(file.Bytes(), names...), note.Bytes()...)
}

func TestPreferCompat(t *testing.T) {
	noted := libraryWithNote(`{"Format": 1, "CUDA Version": "13.0", "Driver": [535, 570, 580], "Device": [1, 2]}`)
	for driver, want := range map[string][2]bool{ // without and with the note
		"535.183.01": {true, true},
		"560.35.03":  {true, false},
		"580.1.1":    {false, true},
		"580.65.06":  {false, false},
		"590.44.01":  {false, false},
		"":           {false, false},
	} {
		for i, library := range [][]byte{nil, noted} {
			if got := PreferCompat(bytes.NewReader(library), "580.65.06", driver); got != want[i] {
				t.Errorf("driver %q, note %v: %v", driver, library != nil, got)
			}
		}
	}
}

func FuzzSatisfies(f *testing.F) {
	f.Add("cuda>=12.4 brand=tesla,driver>=470,driver<471", "535.183.01")
	f.Fuzz(func(t *testing.T, expression, driver string) {
		if ok, err := Satisfies(expression, driver, Implements(driver)); ok && err != nil {
			t.Errorf("satisfied despite %v", err)
		}
		if ok, err := Satisfies(expression, "", ""); !ok && err == nil {
			t.Error("refused although nothing is known")
		}
	})
}

func FuzzPreferCompat(f *testing.F) {
	f.Add(libraryWithNote(`{"Driver": [535]}`), "535.1")
	f.Fuzz(func(t *testing.T, library []byte, driver string) {
		if PreferCompat(bytes.NewReader(library), "580.65.06", driver) && ParseVersion(driver)[0] > 580 {
			t.Error("an older library is preferred")
		}
	})
}
