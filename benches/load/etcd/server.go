package main

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// server is the child process that runs the members with --via clients.
var server *exec.Cmd

// startServer starts the child process, and returns a client of each member, the leader first.
func startServer() (clients []*clientv3.Client, stop func()) {
	arguments := append(os.Args[1:], "--via=leader", "--workload=serve")
	server = exec.Command(must(os.Executable()), arguments...)
	server.Stderr = os.Stderr
	input, output := must(server.StdinPipe()), must(server.StdoutPipe())
	check(server.Start())
	for range *members {
		var address string
		must(fmt.Fscanln(output, &address))
		clients = append(clients, must(clientv3.NewFromURL(address)))
	}
	return clients, func() {
		check(input.Close())
		check(server.Wait())
	}
}

// serve prints the addresses of the members, the leader first, and waits until the input ends.
func (c *cluster) serve() {
	leader := slices.Index(c.members, c.leader())
	for _, m := range slices.Concat(c.members[leader:], c.members[:leader]) {
		fmt.Println(m.config.ListenClientUrls[0].Host)
	}
	must(io.ReadAll(os.Stdin))
}
