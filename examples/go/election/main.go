// Election writes the report for as long as this process is the leader.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"time"

	"lictor.test/examples/cluster"
)

func main() {
	servers, err := cluster.FromEnv()
	if err != nil {
		log.Fatal(err)
	}
	// region: election
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	for ctx.Err() == nil {
		err := servers.WithLock(ctx, "report/.lock", strconv.Itoa(os.Getpid()), func(held context.Context, token uint64) error {
			log.Print("leading with token ", token)
			defer log.Print("stopped leading")
			for held.Err() == nil {
				if err := writeReport(held, token); err != nil {
					return err
				}
				cluster.Sleep(held, 250*time.Millisecond)
			}
			return context.Cause(held)
		})
		log.Print(err)
		cluster.Sleep(ctx, time.Second)
	}
	// endregion
}

// writeReport writes this process's ID to the report. A real program would use its database's driver instead of sqlite3.
func writeReport(ctx context.Context, token uint64) error {
	update := fmt.Sprintf("UPDATE report SET token = %d, author = %d WHERE token <= %[1]d", token, os.Getpid())
	output, err := exec.CommandContext(ctx, "sqlite3", "report.db", ".timeout 5000", update, "SELECT changes()").CombinedOutput()
	if err != nil {
		return fmt.Errorf("failed to write the report: %w: %s", err, output)
	}
	if string(output) != "1\n" {
		return fmt.Errorf("the database refused token %d", token)
	}
	return nil
}
