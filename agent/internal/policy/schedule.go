package policy

// Traits are the properties of a job that decide when its background work runs. They follow from the job's request alone.
type Traits struct {
	Delegated bool // this node is a seed that works for a job on other nodes
	Awaited   bool // a caller waits until the job is ready, which nobody does for prestaging
	Served    bool // programs will read the image, so the job does more than fill the cache
	Mounts    bool // the agent mounts the image
	Leased    bool // a process holds a lease on the image, and mounts the image by itself
	Lazy      bool // the job is ready as soon as its image can be mounted
	// Unscheduled says that the image is for a container whose start and end no scheduler reports.
	Unscheduled bool
	// Member says that the job runs in a user's process, which ends with the job, and not in the agent.
	Member bool
}

// Layers describes the layers in a job's plan. The zero value stands for a job that has no plan yet.
type Layers struct {
	Indexed    bool // the plan names an index for every layer
	SingleNode bool // the plan has one node
	// Local says that the layers are read from an image file or a directory, and that no layer has to be hashed or comes
	// from an earlier version of the image.
	Local bool
	// PlainFile says that the image is one regular file, such as a SIF or a squashfs.
	PlainFile bool
}

// A State is the condition of a job and of its node at one moment.
type State struct {
	Layers Layers

	Claimed      bool // a real request has arrived, and not just an announcement or a peer's plan
	Done         bool // the job is as ready as was requested, or has failed
	ModelReader  bool // a program has recently waited for a part of a raw file, such as a model
	MountBlocked bool // the mount is waiting for data that only the download brings
	SeedAwaited  bool // a user is waiting on one of the nodes for which a delegated job works

	TasksRunning  bool // any job's tasks are running on this node
	FetchOn       bool // the node's settings let downloads go on while tasks are running
	RebuildsIndex bool // the node trusts only the indexes that it has built itself
	// CheapDigests says that the CPU hashes in vector lanes, so that file digests add little to the time of indexing.
	CheapDigests bool
	// PublishesDigests says that the node writes indexes and their file digests to an index location.
	PublishesDigests bool
}

// A Schedule lists what holds a job's background work back. With the zero value, the work runs now and at full speed.
type Schedule struct {
	// OnDemand says that the layers are not downloaded, and move only when a program reads them.
	OnDemand bool
	// AfterStartup says that downloading and verifying wait until the image is mounted and its container has started.
	AfterStartup bool
	// Paused says that the download waits until no tasks run on the node.
	Paused bool
	// Budgeted says that downloading, hashing and indexing count against the node's budget of CPU time and bandwidth.
	Budgeted bool
	// DigestsLater says that file digests, which only later versions of the image need, are computed in a second pass.
	DigestsLater bool
}

// ScheduleOf decides when a job's background work runs.
func ScheduleOf(t Traits, s State) Schedule {
	return Schedule{
		OnDemand: onDemand(t, s), AfterStartup: afterStartup(t, s), Paused: paused(t, s), Budgeted: budgeted(t, s),
		DigestsLater: digestsLater(t, s),
	}
}

// IsAwaited reports whether a caller on this node is waiting for a job to become ready.
func IsAwaited(t Traits, s State) bool { return t.Awaited && s.Claimed && !s.Done }

// onDemand avoids copying an image whose source stays available. A single node's copy would spare no other node a read,
// and a member's copy would be made at the job's expense.
func onDemand(t Traits, s State) bool {
	if !s.Layers.Local || s.Claimed && !t.Lazy {
		return false
	}
	return t.Leased && s.Layers.SingleNode || t.Member && s.Layers.PlainFile && s.Layers.Indexed
}

// afterStartup leaves the network and the CPUs to a container that is starting, unless its mount needs the download.
func afterStartup(t Traits, s State) bool {
	mountNeedsDownload := !s.Layers.Indexed || s.RebuildsIndex || s.MountBlocked && !s.Done
	return t.Unscheduled && t.Mounts && t.Lazy && !mountNeedsDownload
}

// paused stops a download that delays no program's start. The tasks on this node say nothing about a job on other nodes,
// or about a container that no scheduler knows, so those downloads never pause.
func paused(t Traits, s State) bool {
	delaysStart := t.Served && s.Claimed && !s.Done
	return s.TasksRunning && !s.FetchOn && !delaysStart && !t.Delegated && !t.Unscheduled
}

// budgeted protects running tasks from work that nobody is waiting for. A seed outside the job always has other users,
// so its budget applies even if no tasks are running.
func budgeted(t Traits, s State) bool {
	if t.Delegated {
		return !s.SeedAwaited
	}
	return s.TasksRunning && !IsAwaited(t, s) && !s.ModelReader
}

// digestsLater shortens the wait for a mount, at the price of a second pass. A member may not live until that pass ends,
// and an entry in the index location should not wait for it. The pass also keeps its layer open, which would keep kubelet
// from freeing the space of a container's image.
func digestsLater(t Traits, s State) bool {
	return t.Lazy && !s.CheapDigests && !t.Member && !s.PublishesDigests && !t.Unscheduled
}
