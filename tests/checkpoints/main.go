// Verifies Coffer's checkpoints with Go's own implementation of signed notes and of consistency proofs.
//
// Usage: checkpoints KEYS OLD-CHECKPOINT WITNESS-REQUEST
package main

import (
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// open returns the tree of a checkpoint that at least two members have signed.
func open(checkpoint string, keys note.Verifiers) tlog.Tree {
	signed := must(note.Open([]byte(checkpoint), keys))
	lines := strings.Split(signed.Text, "\n")
	if len(signed.Sigs) < 2 || len(lines) != 4 || lines[0] != signed.Sigs[0].Name {
		log.Fatalf("not a confirmed checkpoint:\n%s", checkpoint)
	}
	return tlog.Tree{N: must(strconv.ParseInt(lines[1], 10, 64)), Hash: must(tlog.ParseHash(lines[2]))}
}

func main() {
	read := func(argument int) string { return string(must(os.ReadFile(os.Args[argument]))) }
	var verifiers []note.Verifier
	for _, key := range strings.Fields(read(1)) {
		verifiers = append(verifiers, must(note.NewVerifier(key)))
	}
	keys := note.VerifierList(verifiers...)
	header, checkpoint, _ := strings.Cut(read(3), "\n\n")
	old, current, lines := open(read(2), keys), open(checkpoint, keys), strings.Split(header, "\n")
	if lines[0] != fmt.Sprint("old ", old.N) || current.N <= old.N {
		log.Fatalf("the request does not advance from %d:\n%s", old.N, header)
	}
	var proof tlog.TreeProof
	for _, line := range lines[1:] {
		proof = append(proof, must(tlog.ParseHash(line)))
	}
	must(0, tlog.CheckTree(proof, current.N, current.Hash, old.N, old.Hash))
	old.Hash[0] ^= 1
	if tlog.CheckTree(proof, current.N, current.Hash, old.N, old.Hash) == nil {
		log.Fatal("the proof also fits a fork")
	}
	fmt.Printf("the log of %d entries extends the one of %d\n", current.N, old.N)
}
