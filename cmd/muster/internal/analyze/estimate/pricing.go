package estimate

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"strings"
	"text/tabwriter"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/costmodel"
)

// SiteCatalogue overrides the built-in instance catalogue if it exists.
const SiteCatalogue = "/etc/muster/instances.csv"

// Pricing holds the flags that say what a node costs.
type Pricing struct{ Instance, Price, Catalogue string }

// Instances returns the built-in catalogue with the site's file applied.
func (p Pricing) Instances() (costmodel.Catalogue, error) {
	builtin, file := costmodel.BuiltinCatalogue(), cmp.Or(p.Catalogue, SiteCatalogue)
	if _, err := os.Stat(file); err != nil && p.Catalogue == "" {
		return builtin, nil
	}
	return input.Parse(file, func(r io.Reader) (costmodel.Catalogue, error) { return builtin.Override(r, file) })
}

// Find returns the instance type that --instance names, or else fallback.
func (p Pricing) Find(fallback string) (costmodel.Instance, error) {
	all, err := p.Instances()
	return all.Find(cmp.Or(p.Instance, fallback)), err
}

// Parameter returns --price, or else the price of the instance type.
func (p Pricing) Parameter(instance costmodel.Instance) (none costmodel.Parameter, err error) {
	switch {
	case p.Price == "" && instance.Name == "":
		return none, input.Errorf("no price: give --price in dollars per node-hour, or --instance with a type such as " +
			"p5.48xlarge ('muster estimate instances' lists them)")
	case p.Price == "":
		return instance.PriceParameter()
	}
	r, err := parseRange(p.Price, "$/h")
	if err != nil {
		return none, input.Errorf("--price: %v", err)
	}
	return costmodel.Parameter{Name: costmodel.ParamPrice, Unit: "$/h", Range: r, Origin: costmodel.Given, Note: "--price " + p.Price}, nil
}

// Note says where the price of a node comes from. It is empty if --price gives it, or if there is none.
func (p Pricing) Note(instance costmodel.Instance) string {
	if p.Price != "" || instance.Price == 0 {
		return ""
	}
	note := fmt.Sprintf("%s costs $%g per node-hour", instance.Name, instance.Price)
	if date := cmp.Or(instance.Date, "undated"); !strings.Contains(instance.Note, date) {
		note += " (" + date + ")"
	}
	return strings.TrimSpace(note + ". " + instance.Note)
}

// PrintInstances writes a catalogue as a table.
func PrintInstances(w io.Writer, all costmodel.Catalogue) {
	known := func(v float64) string {
		if v == 0 {
			return "-"
		}
		return fmt.Sprint(v)
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "TYPE\tPROVIDER\tCORES\tGBIT/S\t$/HOUR\tDATE\tSOURCE")
	for _, i := range all {
		fmt.Fprintf(tw, "%s\t%s\t%s\t%s\t%s\t%s\t%s\n", i.Name, i.Provider, known(i.Cores), known(i.Network), known(i.Price), i.Date, i.Source)
	}
	_ = tw.Flush()
}
