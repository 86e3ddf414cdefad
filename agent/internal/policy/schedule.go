package policy

// Traits are the properties of a job that decide when its background work runs. They depend only on the job's request and on
// the kind of process that runs the job.
type Traits struct {
	Delegated bool // this node is a seed: it fetches the image for a job that runs on other nodes
	Awaited   bool // a caller waits until the job is ready; false for prestaging
	Served    bool // programs will read the image, so the job does more than fill the cache
	Mounts    bool // the agent mounts the image
	Leased    bool // a process holds a lease on the image, and mounts the image by itself
	Lazy      bool // the job is ready as soon as its image can be mounted
	// Unscheduled says that no scheduler reports when the image's container starts and ends.
	Unscheduled bool
	// Member says that the job runs in a user's process instead of the agent. The process exits when the job ends.
	Member bool
	// PartlyRead says that the image is a cache of many models or data sets, and a job reads only a few of them.
	PartlyRead bool
}

// Layers describes the layers in a job's plan. The zero value stands for a job that has no plan yet.
type Layers struct {
	Indexed    bool // the plan names an index for every layer
	Profiled   bool // the plan has a startup working set
	SingleNode bool // the plan has one node
	// Local is true if the layers are read from an image file or a directory, no layer has to be hashed, and no data is
	// reused from an earlier version of the image.
	Local bool
	// PlainFile says that the image is one regular file, such as a SIF or a squashfs.
	PlainFile bool
}

// A State is the condition of a job and of its node at one moment.
type State struct {
	Layers Layers

	Claimed      bool // the job's staging request has arrived; until then, the job only prefetches
	Done         bool // the job is ready or has failed
	ModelReader  bool // a program has recently waited for data from a model file (see image.RawFile)
	StillLoading bool // the job's tasks started less than startup.MaxPeriod ago, and have recently waited for data
	TasksAreNew  bool // the job's own tasks have just started on this node
	MountBlocked bool // the mount is waiting for data that only the background download fetches
	SeedAwaited  bool // the job is delegated to this node, and a user is waiting on one of the nodes that run the job

	TasksRunning  bool // any job's tasks are running on this node
	FetchOn       bool // the node's settings let downloads go on while tasks are running
	RebuildsIndex bool // the node trusts only the indexes that it has built itself
}

// A Schedule lists the restrictions on a job's background work. With the zero value, the work runs now and at full speed.
type Schedule struct {
	// OnDemand says that there is no background download. Data is fetched only when a program reads it.
	OnDemand bool
	// AfterStartup says that downloading and verifying wait until the image is mounted and its container has started.
	AfterStartup bool
	// VerifyLater says that each layer is checked against its digest once it is complete, instead of while it arrives.
	VerifyLater bool
	// Paused says that the download waits until no tasks run on the node.
	Paused bool
	// Budgeted says that downloading, hashing and indexing count against the node's budget of CPU time and bandwidth.
	Budgeted bool
	// HashingYields and DownloadYields limit hashing and downloading, respectively, to the budget's minimum rate, unless the node has
	// spare cores.
	HashingYields, DownloadYields bool
}

// ScheduleOf decides when a job's background work runs.
func ScheduleOf(t Traits, s State) Schedule {
	return Schedule{
		OnDemand: onDemand(t, s), AfterStartup: afterStartup(t, s), Paused: paused(t, s), Budgeted: budgeted(t, s),
		VerifyLater: verifyLater(t, s), HashingYields: hashingYields(t, s), DownloadYields: downloadYields(t, s),
	}
}

// IsAwaited reports whether a caller on this node is waiting for a job to become ready.
func IsAwaited(t Traits, s State) bool { return t.Awaited && s.Claimed && !s.Done }

// onDemand decides Schedule.OnDemand. A local image can be read where it is, so it is not copied into the cache in these cases:
//   - The image is leased on a single node, so no other node would benefit from the copy.
//   - The image is a single file and the job runs in a user's process (Traits.Member), so copying would use the job's own resources.
//   - The image is a cache of models or data sets (Traits.PartlyRead), so most of the copy would never be read.
func onDemand(t Traits, s State) bool {
	if !s.Layers.Local || s.Claimed && !t.Lazy {
		return false
	}
	return t.PartlyRead || t.Leased && s.Layers.SingleNode || t.Member && s.Layers.PlainFile && s.Layers.Indexed
}

// afterStartup decides Schedule.AfterStartup. The download is delayed so that it does not compete with a starting container for the network
// and the CPUs. There is no delay if mounting the image requires the download.
func afterStartup(t Traits, s State) bool {
	mountNeedsDownload := !s.Layers.Indexed || s.RebuildsIndex || s.MountBlocked && !s.Done
	return t.Unscheduled && t.Mounts && t.Lazy && !mountNeedsDownload
}

// verifyLater decides Schedule.VerifyLater. A lazy mount verifies each span that it reads, so a starting program does not need the
// digests of whole layers. Computing those digests early would take CPU time from the program and from the download of its data.
func verifyLater(t Traits, s State) bool {
	return t.Lazy && s.Layers.Indexed && !s.Layers.Local && !s.RebuildsIndex
}

// paused decides Schedule.Paused. A download pauses while tasks run on this node, unless a program needs the download in order to start.
// A download never pauses if it is for other nodes (Traits.Delegated) or for work outside the batch scheduler (Traits.Unscheduled).
func paused(t Traits, s State) bool {
	delaysStart := t.Served && s.Claimed && !s.Done
	return s.TasksRunning && !s.FetchOn && !delaysStart && !t.Delegated && !t.Unscheduled
}

// budgeted decides Schedule.Budgeted. Work that nobody is waiting for is rate-limited, so that it does not slow down running tasks. A
// delegated job is rate-limited even if no tasks are running, because the seed node is assumed to have other users.
func budgeted(t Traits, s State) bool {
	if t.Delegated {
		return !s.SeedAwaited
	}
	return s.TasksRunning && !IsAwaited(t, s) && !s.ModelReader
}

// hashingYields decides Schedule.HashingYields. Hashing is throttled while a program starts, because the program does not need the result.
// A program counts as starting for a short time after its launch. A program without a startup profile starts more slowly, so it also counts
// as starting while it is still loading data.
func hashingYields(t Traits, s State) bool {
	return budgeted(t, s) && verifyLater(t, s) && (s.TasksAreNew || s.StillLoading && !s.Layers.Profiled)
}

// downloadYields decides Schedule.DownloadYields. With a startup profile, the data that a program needs to start is fetched first, so the
// rest of the download can be throttled during startup. Without a profile, throttling would cause more cache misses and delay the program.
func downloadYields(t Traits, s State) bool {
	return budgeted(t, s) && s.TasksAreNew && s.Layers.Profiled
}
