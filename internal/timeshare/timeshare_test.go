package timeshare

import (
	"math/rand/v2"
	"testing"
	"time"
)

func TestSharesAgreeWithCountingEachSecond(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	for range 200 {
		var l Ledger
		var accounts [4]Account
		claimants := map[int]map[int]bool{}
		for range 10 {
			who, start := random.IntN(4), random.IntN(60)-30
			end := start + random.IntN(15)
			l.Claim(time.Duration(start)*time.Second, time.Duration(end)*time.Second, &accounts[who])
			for second := start; second < end; second++ {
				if claimants[second] == nil {
					claimants[second] = map[int]bool{}
				}
				claimants[second][who] = true
			}
		}
		var want [4]time.Duration
		for _, all := range claimants {
			for who := range all {
				want[who] += time.Second / time.Duration(len(all))
			}
		}
		for who := range accounts {
			if got := accounts[who].Share(); (got - want[who]).Abs() > time.Microsecond {
				t.Fatalf("a share is %v, want %v", got, want[who])
			}
		}
		if l.Total() != time.Duration(len(claimants))*time.Second {
			t.Fatalf("the total is %v, want %d s", l.Total(), len(claimants))
		}
	}
}

func TestSettledTimeIsNotGivenAgain(t *testing.T) {
	var l Ledger
	var a, b, c, d Account
	l.Claim(0, 8, &a, &b)
	l.Settle(&a)
	l.Claim(0, 10, &c)
	l.Trim(1)
	l.Claim(0, 11, &d)
	if got := [...]time.Duration{a.Share(), b.Share(), c.Share(), d.Share(), l.Total()}; got != [...]time.Duration{4, 2, 4, 1, 11} {
		t.Errorf("the shares and the total are %v", got)
	}
}
