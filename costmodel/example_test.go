package costmodel_test

import (
	"fmt"
	"log"

	"github.com/muster-hpc/muster/costmodel"
)

// This estimates what it takes for 64 nodes to pull a 2 GB image, each by itself.
func ExampleEstimate() {
	model := costmodel.Study()
	parameters := costmodel.Defaults(model, "")
	price, err := costmodel.BuiltinCatalogue().Find("p5.48xlarge").PriceParameter()
	if err != nil {
		log.Fatal(err)
	}
	parameters[costmodel.ParamPrice] = price
	estimate, err := costmodel.Estimate(costmodel.Scenario{
		Images:     []costmodel.Image{{Name: "app:1", Layers: []costmodel.Layer{{Name: "pytorch", Bytes: 2e9}}}},
		Hosts:      64,
		Parameters: parameters,
		Model:      model,
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%.0f GB leave the registry\n", estimate.Outcome(costmodel.StrategyRegistry).Egress.Mid/1e9)
	// Output: 128 GB leave the registry
}
