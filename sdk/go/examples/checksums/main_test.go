package main

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

func TestEachJobIsCompletedOnceInATemporaryDatabase(t *testing.T) {
	nomad := os.Getenv("NOMAD")
	if nomad == "" {
		t.Skip("set NOMAD to the absolute path of the nomad executable")
	}
	output, err := exec.CommandContext(t.Context(), nomad, "up", "--temporary", "--", "go", "run", ".").CombinedOutput()
	if err != nil || strings.Count(string(output), "has completed") != len(texts) {
		t.Fatalf("the example ended with the error %v and this output:\n%s", err, output)
	}
}
