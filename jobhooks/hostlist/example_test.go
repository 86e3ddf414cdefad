package hostlist_test

import (
	"fmt"
	"log"

	"github.com/muster-hpc/muster/jobhooks/hostlist"
)

func ExampleExpand() {
	names, err := hostlist.Expand("gpu[08-10],login1")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(names)
	// Output: [gpu08 gpu09 gpu10 login1]
}

func ExampleFold() {
	fmt.Println(hostlist.Fold([]string{"node1", "node2", "node3", "node7"}))
	// Output: node[1-3,7]
}
