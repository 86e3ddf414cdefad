// Command kubelab keeps a Kubernetes lab running for development, in the directory that MUSTER_KUBE_LAB names. With
// that variable set, the tests in tests/kubernetes use this cluster instead of starting one.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"syscall"

	"github.com/muster-hpc/muster/tests/kubernetes/lab"
)

var errUsage = errors.New(`usage: MUSTER_KUBE_LAB=DIR kubelab COMMAND

  up [NODES]             run a cluster until SIGINT or SIGTERM
  run PROGRAM ARG...     run kubectl, helm or muster on the administrator's workstation
  on NODE PROGRAM ARG... run a program on a node
  add NODE [TAINT...]    add a node
  reboot NODE
  remove NODE
  push REF [LAYOUT]      push an OCI layout, or a new image with sh and coreutils
  requests REF           print the registry's log for a repository`)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	err := run(ctx, os.Getenv("MUSTER_KUBE_LAB"), os.Args[1:])
	stop()
	if exit, ok := err.(*exec.ExitError); ok {
		os.Exit(exit.ExitCode())
	} else if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(ctx context.Context, dir string, args []string) error {
	if dir != "" && len(args) > 0 && args[0] == "up" {
		return up(ctx, dir, args[1:])
	}
	if dir == "" || len(args) < 2 {
		return errUsage
	}
	c, err := lab.Attach(dir)
	if err != nil {
		return err
	}
	defer c.Close()
	command, subject, rest := args[0], args[1], args[2:]
	switch command {
	case "run":
		return interactive(c.Command(ctx, subject, rest...))
	case "add":
		_, err := c.AddNode(ctx, lab.NodeOptions{Name: subject, Taints: rest})
		return err
	case "push":
		if len(rest) > 0 {
			return c.Push(ctx, subject, rest[0])
		}
		image, err := lab.Workload(subject, 8<<20)
		if err != nil {
			return err
		}
		return c.PushImage(ctx, subject, image)
	case "requests":
		log, err := c.Requests(subject)
		for _, r := range log {
			fmt.Println(r.Time.Format("15:04:05.000"), r.Method, r.Path, r.Range, r.Status, r.Bytes, r.Agent)
		}
		return err
	}
	switch node := c.Node(subject); {
	case node == nil:
		return fmt.Errorf("no node %s\n%w", subject, errUsage)
	case command == "on" && len(rest) > 0:
		return interactive(node.Command(ctx, rest[0], rest[1:]...))
	case command == "reboot":
		return node.Reboot(ctx)
	case command == "remove":
		return node.Remove(ctx)
	}
	return errUsage
}

func up(ctx context.Context, dir string, args []string) (err error) {
	nodes := 3
	if len(args) > 0 {
		if nodes, err = strconv.Atoi(args[0]); err != nil {
			return errUsage
		}
	}
	if err := os.Mkdir(dir, 0o755); err != nil { // it is removed at the end, so it must be new
		return err
	}
	c, err := lab.Start(ctx, lab.Options{Nodes: nodes, Dir: dir})
	if err != nil {
		return err
	}
	fmt.Println("ready")
	<-ctx.Done()
	return c.Close()
}

func interactive(cmd *exec.Cmd) error {
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	return cmd.Run()
}
