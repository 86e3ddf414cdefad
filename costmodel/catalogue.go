package costmodel

import (
	"cmp"
	_ "embed"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/costmodel/internal/table"
)

//go:embed instances.csv
var builtinInstances string

// An Instance is a type of node. Zero means that a figure is not known.
type Instance struct {
	Name     string  `json:"name"`
	Provider string  `json:"provider,omitempty"`
	Cores    float64 `json:"cores,omitempty"` // virtual CPUs
	Network  float64 `json:"network_gbit,omitempty"`
	Price    float64 `json:"usd_per_hour,omitempty"`
	Date     string  `json:"date,omitempty"`   // of the price
	Source   string  `json:"source,omitempty"` // of the price
	Note     string  `json:"note,omitempty"`   // a caveat to show with the price
}

// A Catalogue lists instance types.
type Catalogue []Instance

// BuiltinCatalogue returns a copy of the catalogue that comes with muster.
func BuiltinCatalogue() Catalogue {
	c, err := Catalogue{}.Override(strings.NewReader(builtinInstances), "")
	if err != nil {
		panic("costmodel: instances.csv: " + err.Error())
	}
	return c
}

// Override returns c with the rows of a site's table applied; blank cells keep the values of c.
// Source describes prices whose row names no source.
func (c Catalogue) Override(r io.Reader, source string) (Catalogue, error) {
	text, err := table.Decode(r)
	if err != nil {
		return nil, err
	}
	c = slices.Clone(c)
	base, seen := len(c), map[string]bool{}
	err = table.Each(text, []string{"name", "usd_per_hour"}, func(row *table.Row) {
		name := row.Text("name")
		if slices.Contains([]string{"total", "grand total", "sum", "average"}, instanceKey(name)) { // skip a spreadsheet's summary row
			return
		}
		if seen[instanceKey(name)] {
			row.Fail("%.60q is listed twice", name)
		}
		seen[instanceKey(name)] = true
		at := c[:base].index(name)
		if at < 0 {
			at, c = len(c), append(c, Instance{Name: name})
		}
		i := &c[at]
		i.Provider = cmp.Or(row.Optional("provider"), i.Provider)
		i.Cores = cmp.Or(row.OptionalNumber("cores", 1e5, "cores"), i.Cores)
		i.Network = cmp.Or(row.OptionalNumber("network_gbit", 1e5, "Gbit/s"), i.Network)
		if row.Optional("usd_per_hour") != "" {
			i.Price = row.OptionalNumber("usd_per_hour", 1e6, table.Dollars)
			i.Date, i.Source, i.Note = row.Optional("date"), cmp.Or(row.Optional("source"), source), row.Optional("note")
		}
	})
	return c, err
}

// instanceKey ignores case and Azure's prefix.
func instanceKey(name string) string {
	return strings.TrimPrefix(strings.ToLower(strings.TrimSpace(name)), "standard_")
}

func (c Catalogue) index(name string) int {
	return slices.IndexFunc(c, func(i Instance) bool { return instanceKey(i.Name) == instanceKey(name) })
}

// Find returns an instance type. Of one that is not listed only the name is set.
func (c Catalogue) Find(name string) Instance {
	if i := c.index(name); i >= 0 {
		return c[i]
	}
	return Instance{Name: name}
}

// PriceParameter returns the hourly price, or [ErrScenario] if none is known.
func (i Instance) PriceParameter() (Parameter, error) {
	if i.Price == 0 {
		return Parameter{}, fmt.Errorf("%w: no price is known for instance type %.60q: give --price in dollars per node-hour; "+
			"'muster estimate instances' lists the known types, such as p5.48xlarge", ErrScenario, i.Name)
	}
	note := fmt.Sprintf("price of %s (%s): %s", i.Name, cmp.Or(i.Date, "undated"), i.Source)
	return Parameter{Name: ParamPrice, Unit: "$/h", Range: exactly(i.Price), Origin: Assumed, Note: note}, nil
}

// maxInterface caps an instance's network in Gbit/s. Larger figures add up RDMA interfaces, and images use one.
const maxInterface = 100

// Apply sets the link rate and the number of cores, where they are known.
func (i Instance) Apply(p Parameters) {
	if i.Cores > 0 {
		p.Give(ParamCores, exactly(i.Cores), "virtual CPUs of "+i.Name)
	}
	if i.Network > 0 {
		p.Give(ParamLink, exactly(min(i.Network, maxInterface)*1e9/8), "one network interface of "+i.Name)
	}
}
