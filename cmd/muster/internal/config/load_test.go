package config

import (
	"strings"
	"testing"

	"github.com/spf13/viper"
)

// A site's file says where the agent's store is. Users have stores of their own.
func TestUsersHaveTheirStore(t *testing.T) {
	v := viper.New()
	v.SetConfigType("yaml")
	if err := v.ReadConfig(strings.NewReader("store: {dir: /site, quota: 10GiB, allow-network-fs: true}\norigin: {plain-http: [a, b]}\ncores: 3\n")); err != nil {
		t.Fatal(err)
	}
	got, err := withoutStore(v)
	if err != nil || got.IsSet("store.dir") || got.IsSet("store.quota") || !got.GetBool("store.allow-network-fs") || len(got.GetStringSlice("origin.plain-http")) != 2 || got.GetInt("cores") != 3 {
		t.Errorf("%v, %v", got.AllSettings(), err)
	}
}
