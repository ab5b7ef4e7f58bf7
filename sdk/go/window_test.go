package nodenomad

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func TestLowestAwaitedIsTheOldestUnfinishedWrite(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	var s session
	var awaited []ticket
	for sequence := uint64(1); sequence <= 3*windowSize; sequence++ {
		awaited = append(awaited, s.begin())
		id := awaited[len(awaited)-1].id(false)
		equal(t, id.Sequence, sequence)
		equal(t, id.LowestAwaited, awaited[0].sequence)
		for len(awaited) > random.IntN(40) {
			i := random.IntN(len(awaited))
			s.finish(awaited[i])
			awaited = slices.Delete(awaited, i, i+1)
		}
	}
}

func TestFullWindowContinuesUnderANewClientNumber(t *testing.T) {
	var s session
	stuck := s.begin()
	client := stuck.id(false).Client
	for range windowSize - 1 {
		ticket := s.begin()
		equal(t, ticket.id(false).Client, client)
		s.finish(ticket)
	}
	next := s.begin().id(false)
	if next.Client == client || next.Client == 0 || next.Sequence != 1 || next.LowestAwaited != 1 {
		t.Fatalf("the first ID beyond the window is %v", next)
	}
	equal(t, stuck.id(true).Client, client)
	s.finish(stuck)
	equal(t, s.begin().lowestAwaited, 1)
}
