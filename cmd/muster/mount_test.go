package main

import (
	"encoding/json"
	"testing"
	"time"
)

// 'muster upgrade-mounts' hands the request and state of a running mount to a newer program, so these names must stay.
func TestMountEncodings(t *testing.T) {
	const request = `{"Image":"app","Platform":"linux/arm64","RequireLazy":true,"SELinux":"s","Squashfs":true,"Raw":true,"Config":{` +
		`"Store":{"Dir":"/d","Quota":"1GiB","AllowNetworkFS":true},"Index":{"SpanSize":"64KiB","Use":true},"Cores":3,` +
		`"Origin":{"Connections":2,"Patience":1000000000,"ResolvePatience":2000000000,"PlainHTTP":["h"],"CertsDir":"/c"},` +
		`"Log":{"Level":"info","Format":"json"}}}`
	var q mountRequest
	err := json.Unmarshal([]byte(request), &q)
	c := q.Config
	if err != nil || q.Image != "app" || q.Platform != "linux/arm64" || !q.RequireLazy || q.SELinux != "s" || !q.Squashfs || !q.Raw ||
		c.Store.Dir != "/d" || c.Store.Quota != 1<<30 || !c.Store.AllowNetworkFS || c.Index.SpanSize != 64<<10 || !c.Index.Use || c.Cores != 3 ||
		c.Origin.Connections != 2 || c.Origin.Patience != time.Second || c.Origin.ResolvePatience != 2*time.Second ||
		len(c.Origin.PlainHTTP) != 1 || c.Origin.CertsDir != "/c" || c.Log.Level != "info" || c.Log.Format != "json" {
		t.Errorf("%+v, %v", q, err)
	}
	if state, err := json.Marshal(mountState{Image: "app"}); err != nil || string(state) != `{"Image":"app"}` {
		t.Errorf("%s, %v", state, err)
	}
}
