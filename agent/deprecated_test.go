package agent_test

import "github.com/muster-hpc/muster/agent/image"

//lint:file-ignore SA1019 These functions are released API, so they must keep reading and writing what an agent does.

// The tests inspect and alter an agent's cached indexes through these deprecated functions.
var (
	buildTable  = image.BuildTable
	forgetTable = image.ForgetTable
	hasIndex    = image.HasIndex
	keepTable   = image.KeepTable
	keptTable   = image.KeptTable
)
