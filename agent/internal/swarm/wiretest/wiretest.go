// Package wiretest compares the encodings of messages with the golden files in agent/testdata/wire. Peers, mounts and
// hooks of other versions read these messages, so fields may be added but never renamed, retyped or removed.
// MUSTER_UPDATE_GOLDEN=1 rewrites the files.
package wiretest

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"

	"github.com/muster-hpc/muster/peer"
)

// RPC checks the name, limits, request and response of a peer RPC.
func RPC[Q, A any](t *testing.T, q peer.Question[Q, A]) {
	t.Helper()
	Golden(t, "peer-"+q.Name, map[string]any{"rpc": q, "request": samples[Q](), "response": samples[A]()})
}

// Message checks the JSON encoding of T.
func Message[T any](t *testing.T, name string) {
	t.Helper()
	Golden(t, name, samples[T]())
}

// Golden checks the JSON encoding of v.
func Golden(t *testing.T, name string, v any) {
	t.Helper()
	got, err := json.MarshalIndent(v, "", " ")
	if err != nil {
		t.Fatal(err)
	}
	got = append(got, '\n')
	dir, _ := os.Getwd()
	for filepath.Base(dir) != "agent" && dir != filepath.Dir(dir) {
		dir = filepath.Dir(dir)
	}
	path := filepath.Join(dir, "testdata", "wire", name+".json")
	if os.Getenv("MUSTER_UPDATE_GOLDEN") == "1" {
		if err := os.WriteFile(path, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile(path); err != nil {
		t.Error(err)
	} else if !bytes.Equal(got, want) {
		t.Errorf("%s changed; if fields were only added, run with MUSTER_UPDATE_GOLDEN=1\ngot %swant %s", name, got, want)
	}
}

// samples returns T with no field set and with every field set.
func samples[T any]() map[string]T {
	var zero, full T
	fill(reflect.ValueOf(&full).Elem())
	return map[string]T{"zero": zero, "full": full}
}

func fill(v reflect.Value) reflect.Value {
	filled := func(t reflect.Type) reflect.Value { return fill(reflect.New(t).Elem()) }
	switch t := v.Type(); {
	case t == reflect.TypeFor[time.Time]():
		v.Set(reflect.ValueOf(time.Unix(1e9, 0).UTC()))
	case t.Kind() == reflect.Struct:
		for i := range t.NumField() {
			if f := t.Field(i); (f.IsExported() || f.Anonymous) && f.Tag.Get("json") != "-" {
				fill(v.Field(i))
			}
		}
	case t.Kind() == reflect.Pointer:
		v.Set(filled(t.Elem()).Addr())
	case t.Kind() == reflect.Slice:
		v.Set(reflect.Append(v, filled(t.Elem())))
	case t.Kind() == reflect.Map:
		v.Set(reflect.MakeMap(t))
		v.SetMapIndex(filled(t.Key()), filled(t.Elem()))
	case t.Kind() == reflect.String:
		v.SetString("text")
	case t.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.CanInt():
		v.SetInt(-7)
	case v.CanUint():
		v.SetUint(7)
	case v.CanFloat():
		v.SetFloat(0.5)
	}
	return v
}
