// Command agnhost stands in for the test image of Kubernetes, and for the worker of cyclonus if it
// is called as /worker. It has only the commands and flags that the two suites use, and only IPv4.
package main

import (
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"path"
	"strings"
	"time"
)

func main() {
	log.SetFlags(0)
	words := os.Args[1:]
	if path.Base(os.Args[0]) == "worker" {
		words = append([]string{"worker"}, words...)
	}
	if len(words) == 0 {
		log.Fatal("name a command: connect, netexec, pause, porter or serve-hostname")
	}
	if err := run(words[0], words[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(command string, words []string) error {
	flags := flag.NewFlagSet(command, flag.ExitOnError)
	switch command {
	case "connect":
		protocol := flags.String("protocol", "tcp", "tcp, udp or sctp")
		timeout := flags.Duration("timeout", time.Second, "how long to wait for an answer")
		flags.Parse(words)
		return connect(*protocol, flags.Arg(0), *timeout)
	case "worker":
		jobs := flags.String("jobs", "", "a batch of probes, as JSON")
		timeout := flags.Duration("timeout", time.Second, "how long to wait for an answer")
		flags.Parse(words)
		return runBatch(*jobs, *timeout)
	case "serve-hostname":
		udp := flags.Bool("udp", false, "serve UDP instead of TCP")
		port := flags.String("port", "", "the port to serve")
		flags.Bool("tcp", true, "ignored")
		flags.Bool("http", false, "ignored")
		flags.Parse(words)
		if *udp {
			return serveUDP(":" + *port)
		}
		return serveTCP(":" + *port)
	case "netexec":
		host := flags.String("udp-listen-addresses", "", "one address")
		port := flags.String("udp-port", "", "the port to serve")
		flags.String("http-port", "", "ignored")
		flags.Parse(words)
		return serveUDP(net.JoinHostPort(*host, *port))
	case "porter":
		for _, variable := range os.Environ() {
			name, _, _ := strings.Cut(variable, "=")
			if port, found := strings.CutPrefix(name, "SERVE_SCTP_PORT_"); found {
				return serveSCTP(port)
			}
		}
		return fmt.Errorf("porter: set SERVE_SCTP_PORT_<number>")
	case "pause":
		for {
			time.Sleep(time.Hour)
		}
	}
	return fmt.Errorf("the stand-in for agnhost has no command %q", command)
}

// serveTCP accepts connections and closes them. The suites do not read from them.
func serveTCP(address string) error {
	listener, err := net.Listen("tcp4", address)
	if err != nil {
		return err
	}
	for {
		connection, err := listener.Accept()
		if err != nil {
			return err
		}
		connection.Close()
	}
}

// serveUDP echoes datagrams.
func serveUDP(address string) error {
	socket, err := net.ListenPacket("udp4", address)
	if err != nil {
		return err
	}
	buffer := make([]byte, 1500)
	for {
		length, client, err := socket.ReadFrom(buffer)
		if err != nil {
			return err
		}
		if _, err := socket.WriteTo(buffer[:length], client); err != nil {
			log.Print(err)
		}
	}
}
