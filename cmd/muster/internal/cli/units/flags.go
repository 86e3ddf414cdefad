package units

import (
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Megabits is a flag that holds a rate in Mbit/s and accepts any unit.
type Megabits float64

// Set parses a rate.
func (m *Megabits) Set(text string) error {
	v, err := ParseRate(text, Mbit)
	*m = Megabits(v / Mbit)
	return err
}

func (m *Megabits) String() string { return strconv.FormatFloat(float64(*m), 'f', -1, 64) }

// Type is the flag's type in help texts.
func (*Megabits) Type() string { return "rate" }

type durationFlag struct{ pflag.Value }

func (f durationFlag) Set(text string) error {
	d, err := ParseDuration(text, time.Second)
	if err != nil {
		return err
	}
	return f.Value.Set(d.String())
}

// ExtendDurationFlags makes all duration flags of a command and its subcommands use [ParseDuration].
func ExtendDurationFlags(c *cobra.Command) {
	extend := func(f *pflag.Flag) {
		if f.Value.Type() == "duration" {
			f.Value = durationFlag{f.Value}
			if f.DefValue == "0s" {
				f.DefValue = "0" // which help texts leave out
			}
		}
	}
	c.Flags().VisitAll(extend)
	c.PersistentFlags().VisitAll(extend)
	for _, sub := range c.Commands() {
		ExtendDurationFlags(sub)
	}
}
