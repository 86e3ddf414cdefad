// Package slurm parses the environments of Slurm's hooks and its configuration, and turns verdicts into its commands.
//
//	PrologSlurmctld  on the controller: validates the request and announces the job to its nodes
//	Prolog           on each node, as root: mounts the image, or requeues or holds the job
//	TaskProlog       in each task: stops it if it asked for an image and the plug-in did not load (spank/task-prolog.c)
//	Epilog           on each node, as root: releases the job's images
//	EpilogSlurmctld  on the controller: withdraws the announcement
//	ResumeProgram    on the controller: announces the job to nodes that boot for it
//
// A Prolog that fails drains its node. One that calls `scontrol requeue` or `scontrol requeuehold` and exits 0 does not,
// so only the verdict Broken fails. The plug-in (spank/muster.c) moves tasks into their container.
package slurm
