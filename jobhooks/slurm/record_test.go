package slurm_test

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/hostlist"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func TestRetries(t *testing.T) {
	comment := "   AdminComment=muster: cause; remedy" + slurm.Record("Restarts=4").Mark(2) + " \n"
	for record, want := range map[string]int{
		"Restarts=5\n" + comment: 2,
		"Restarts=6\n" + comment: 0, // preempted since
		"Restarts=9\n":           0,
		"Restarts=5\n" + strings.Replace(comment, "Admin", "", 1): 0,
	} {
		if got := slurm.Record(record).Retries(); got != want {
			t.Errorf("%q: %d, want %d", record, got, want)
		}
	}
}

func TestBackoff(t *testing.T) {
	for retry, want := range map[int]time.Duration{1: 0, 2: 8 * time.Minute, 3: 32 * time.Minute, 4: time.Hour, 1000: time.Hour} {
		if got := slurm.Backoff(retry); got != want {
			t.Errorf("retry %d: %v, want %v", retry, got, want)
		}
	}
}

const shownComponents = "JobId=7 HetJobId=7 HetJobOffset=0 JobName=x\n   NodeList=n1\n\nJobId=8 HetJobId=7 HetJobOffset=1 JobName=x\n   NodeList=n[2-3]\n"

func TestFind(t *testing.T) {
	for _, x := range []struct{ id, shown, want string }{
		{"7", shownComponents, "7+0 7 [n1]"},
		{"8", shownComponents, "8 7 [n2 n3]"},
		{"7", shownArray, "7_2  []"},
	} {
		if name, r := slurm.Find(x.id, x.shown); fmt.Sprint(name, " ", r.Leader(), " ", r.Nodes()) != x.want {
			t.Errorf("%s in %q: %s, %q", x.id, x.shown, name, r)
		}
	}
}

const partition = "n1 alloc 64 512000 big gpu:4\nn2 idle~ 8 16000 small (null)\nn3 drain 64 512000 big gpu:4\nn4 idle* 64 512000 big gpu:4\n"

func TestAvoid(t *testing.T) {
	for _, x := range []struct{ record, hosts, more, want string }{
		{"ReqNodeList=(null) ExcNodeList=(null)", "n1", "", "n1"},
		{"ExcNodeList=n[3-4]", "n1", "", "n[1,3-4]"},
		{"ExcNodeList=n2", "n1", "", ""},
		{"ReqNodeList=n[1-2]", "n1", "", ""},
		{"ReqNodeList=n2", "n1 n2", "n5 mix 8 16000 small (null)", "n1"},
		{"", "n1 n2", "", ""},
		{"ExcNodeList=n2", "n1 n2", "n5 mix 8 16000 small (null)", ""}, // n2 is broken too, and has excluded itself
		{"Reservation=course", "n1", "", ""},
		{"Features=big", "n1", "", ""},
		{"TresPerNode=gres/gpu:1", "n1", "", ""},
		{"TresPerNode=gres/gpu:1 Features=big", "n1", "n5 alloc 64 512000 big gpu:4", "n1"},
		{"MinCPUsNode=9", "n1", "", ""},
		{"NumNodes=1 NumCPUs=16", "n1", "", ""},
		{"MinMemoryNode=15.50G", "n1", "", "n1"},
		{"MinMemoryNode=16G", "n1", "", ""},
		{"MinCPUsNode=8 MinMemoryCPU=2001M", "n1", "", ""},
		{"ExcNodeList=n[", "n1", "", ""},
	} {
		list, ok := slurm.Record(x.record).Avoid(jobhooks.Job{Here: "n1", Hosts: strings.Fields(x.hosts)}, partition+x.more)
		if ok != (x.want != "") || ok && list != x.want {
			t.Errorf("%+v: %q, %v", x, list, ok)
		}
	}
}

// FuzzRecord checks that nothing a user writes into a job makes root address another, or pass on more than a node list.
func FuzzRecord(f *testing.F) {
	f.Add(shownComponents, partition)
	f.Add("JobId=7 Restarts=1 ExcNodeList=n[3-4] MinMemoryNode=1T\n AdminComment=muster: x [retry 1, restart 1]", partition)
	own := regexp.MustCompile(`^7(_\d+|\+0)?$`)
	f.Fuzz(func(t *testing.T, shown, nodes string) {
		name, r := slurm.Find("7", shown)
		if !own.MatchString(name) || r.Retries() < 0 {
			t.Errorf("%q: job %q with %d retries", shown, name, r.Retries())
		}
		if list, ok := r.Avoid(jobhooks.Job{Here: "n1", Hosts: []string{"n1"}}, nodes); ok {
			if excluded, err := hostlist.ExpandAll(list); err != nil || !slices.Contains(excluded, "n1") {
				t.Errorf("%q excludes %q: %v", shown, list, err)
			}
		}
	})
}

func TestIncidentalComment(t *testing.T) {
	for _, x := range []struct {
		comment, option string
		incidental      bool
		err             error
	}{
		{"image=scans/0042", "", false, nil},
		{"image=a$b", "", false, jobhooks.ErrImage},
		{"segmentation; image=scans/0042", "", true, nil},
		{"image=scan 42", "", true, nil},
		{"of image=$(x)", "", true, jobhooks.ErrNoImage},
		{"of image=x", "a/b", false, nil},
	} {
		env := captured(t, "Prolog", map[string]string{"SLURM_JOB_COMMENT": x.comment, "SPANK_MUSTER_IMAGE": x.option})
		if _, err := slurm.Prolog(env, any); !errors.Is(err, x.err) || slurm.Incidental(env) != x.incidental {
			t.Errorf("%+v: %v, %v", x, err, slurm.Incidental(env))
		}
	}
}

func TestResolveDeadline(t *testing.T) {
	for conf, want := range map[string]time.Duration{
		"":                      10 * time.Second, // srun gives up after 20 s
		"PrologFlags=Contain\n": time.Minute,
		"PrologFlags=Alloc\nPrologEpilogTimeout=40\n": 30 * time.Second,
	} {
		if got := slurm.ResolveDeadline(10*time.Second, []byte(conf)); got != want {
			t.Errorf("%q: %v, want %v", conf, got, want)
		}
	}
}
