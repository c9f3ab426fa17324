package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

// TCP and the resolver would repeat a lost packet only after a probe has timed out, so a probe
// makes several attempts.
const attempts = 2

// The conformance suite tells a drop from a refusal by this word.
var errTimeout = errors.New("TIMEOUT")

// firstResult starts attempts at even intervals until one has a result, or else fails with
// errTimeout.
func firstResult[T any](timeout time.Duration, attempt func(deadline time.Time) (T, error)) (T, error) {
	type result struct {
		value T
		err   error
	}
	deadline := time.Now().Add(timeout)
	results := make(chan result, attempts)
	for index := range time.Duration(attempts) {
		timer := time.AfterFunc(index*timeout/attempts, func() {
			value, err := attempt(deadline)
			results <- result{value, err}
		})
		defer timer.Stop()
	}
	for range attempts {
		if next := <-results; !os.IsTimeout(next.err) {
			return next.value, next.err
		}
	}
	var none T
	return none, errTimeout
}

// connect succeeds if the server at address, an IP address with a port, answers in time.
func connect(protocol, address string, timeout time.Duration) error {
	_, err := firstResult(timeout, func(deadline time.Time) (any, error) {
		if protocol == "sctp" {
			return nil, connectSCTP(address, deadline)
		}
		dialer := net.Dialer{Deadline: deadline}
		connection, err := dialer.Dial(protocol+"4", address)
		if err != nil {
			return nil, err
		}
		defer connection.Close()
		if protocol == "tcp" {
			return nil, nil
		}
		connection.SetDeadline(deadline)
		if _, err := connection.Write([]byte("probe")); err != nil {
			return nil, err
		}
		return connection.Read(make([]byte, 16))
	})
	return err
}

// resolve returns an address of a fully qualified name.
func resolve(name string, timeout time.Duration) (string, error) {
	if net.ParseIP(name) != nil {
		return name, nil
	}
	return firstResult(timeout, func(deadline time.Time) (string, error) {
		limited, cancel := context.WithDeadline(context.Background(), deadline)
		defer cancel()
		// A shared resolver would merge this attempt with the one before.
		addresses, err := new(net.Resolver).LookupIP(limited, "ip4", name+".")
		if err != nil {
			return "", err
		}
		return addresses[0].String(), nil
	})
}

// runBatch runs all probes of a batch from cyclonus at once, and prints their results.
// Each waits up to timeout for its name, and as long again for its answer.
func runBatch(jobs string, timeout time.Duration) error {
	type request struct {
		Key, Protocol, Host string
		Port                int
	}
	type result struct {
		Request request
		Error   string
	}
	var batch struct{ Requests []request }
	if err := json.Unmarshal([]byte(jobs), &batch); err != nil {
		return fmt.Errorf("--jobs: %w", err)
	}
	results := make([]result, len(batch.Requests))
	lookups := map[string]func() (string, error){}
	var probes sync.WaitGroup
	for index, probe := range batch.Requests {
		if lookups[probe.Host] == nil {
			lookups[probe.Host] = sync.OnceValues(func() (string, error) { return resolve(probe.Host, timeout) })
		}
		lookup := lookups[probe.Host]
		probes.Go(func() {
			host, err := lookup()
			if err == nil {
				address := net.JoinHostPort(host, strconv.Itoa(probe.Port))
				err = connect(strings.ToLower(probe.Protocol), address, timeout)
			}
			results[index].Request = probe
			if err != nil {
				results[index].Error = err.Error()
			}
		})
	}
	probes.Wait()
	return json.NewEncoder(os.Stdout).Encode(results)
}
