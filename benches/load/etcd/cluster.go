package main

import (
	"crypto/rand"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
)

type member struct {
	config *embed.Config
	etcd   *embed.Etcd
	client *clientv3.Client
}

type cluster struct {
	dir     string
	members []*member
	// The members that --via selects, and the client of the first one.
	chosen   []*member
	client   *clientv3.Client
	isFilled bool
}

// startCluster starts members with etcd's default settings and a larger quota.
func startCluster() *cluster {
	c := &cluster{dir: filepath.Join(*dir, "etcd-load")}
	check(os.RemoveAll(c.dir))
	delaySyncs()
	var initialMembers []string
	for number := range *members {
		config := embed.NewConfig()
		config.Name = fmt.Sprintf("m%d", number)
		config.Dir = filepath.Join(c.dir, config.Name)
		config.ListenClientUrls, config.ListenPeerUrls = freeURL(), freeURL()
		config.AdvertiseClientUrls = config.ListenClientUrls
		config.AdvertisePeerUrls = delayedURL(config.ListenPeerUrls)
		config.TickMs, config.ElectionMs = *heartbeatMs, *electionMs
		config.QuotaBackendBytes = 8 << 30
		config.LogLevel = "error"
		initialMembers = append(initialMembers, config.Name+"="+config.AdvertisePeerUrls[0].String())
		c.members = append(c.members, &member{config: config})
	}
	inParallel(*members, func(number int) {
		c.members[number].config.InitialCluster = strings.Join(initialMembers, ",")
		c.members[number].start()
	})
	c.chosen = c.chooseMembers()
	c.client = c.chosen[0].client
	return c
}

// lastPort is below the ports that the system assigns. A proxy or an outgoing connection could take
// one of those before its member binds it.
var lastPort = 21_000

func freeURL() []url.URL {
	for lastPort < 32_000 {
		lastPort++
		address := fmt.Sprint("127.0.0.1:", lastPort)
		if listener, err := net.Listen("tcp", address); err == nil {
			check(listener.Close())
			return []url.URL{{Scheme: "http", Host: address}}
		}
	}
	panic("no free port")
}

func (m *member) start() {
	m.etcd = must(embed.StartEtcd(m.config))
	m.client = v3client.New(m.etcd.Server)
	<-m.etcd.Server.ReadyNotify()
}

// leaderName returns the name of the leader that this member knows, or "".
func (m *member) leaderName() string {
	if leader := m.etcd.Server.Cluster().Member(m.etcd.Server.Leader()); leader != nil {
		return leader.Name
	}
	return ""
}

// leader waits until all members know the same leader, and returns it.
func (c *cluster) leader() *member {
	for range 3000 {
		for _, candidate := range c.members {
			isLeader := true
			for _, m := range c.members {
				isLeader = isLeader && m.leaderName() == candidate.config.Name
			}
			if isLeader {
				return candidate
			}
		}
		time.Sleep(5 * time.Millisecond)
	}
	panic("no leader")
}

// chooseMembers returns the members that --via selects.
func (c *cluster) chooseMembers() []*member {
	leader := c.leader()
	followers := slices.DeleteFunc(slices.Clone(c.members), func(m *member) bool { return m == leader })
	switch {
	case *via == "leader":
		return []*member{leader}
	case (*via == "follower" || *via == "follower-client") && len(followers) > 0:
		return followers[:1]
	case *via == "followers" && len(followers) > 0:
		return followers
	case *via == "all":
		return c.members
	}
	panic("--via " + *via + " selects no member")
}

func (c *cluster) chosenClients() (clients []*clientv3.Client) {
	if *via == "follower-client" {
		endpoint := delayedURL(c.chosen[0].config.ListenClientUrls)[0].String()
		return append(clients, must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})))
	}
	for _, m := range c.chosen {
		clients = append(clients, m.client)
	}
	return clients
}

// newClient returns a client of the first chosen member, with a watch stream of its own.
func (c *cluster) newClient() *clientv3.Client {
	return v3client.New(c.chosen[0].etcd.Server)
}

// key returns a key of 32 bytes.
func key(number int) string {
	return fmt.Sprintf("bench/%026d", number)
}

func newValue() string {
	value := make([]byte, *valueBytes)
	must(rand.Read(value))
	return string(value)
}

// fillOnce writes the keys that the workloads read and overwrite, unless they exist already.
func (c *cluster) fillOnce() {
	if !c.isFilled {
		c.fill(*keys, key)
		c.isFilled = true
	}
}

// fill writes count keys, in transactions that stay below etcd's limits of 128 puts and 1.5 MiB.
func (c *cluster) fill(count int, key func(int) string) {
	value := newValue()
	size := min(100, max(1, (1<<20)/(len(value)+len(key(0)))))
	forEach((count+size-1)/size, 16, func(batch int) {
		var puts []clientv3.Op
		for number := batch * size; number < min(count, (batch+1)*size); number++ {
			puts = append(puts, clientv3.OpPut(key(number), value))
		}
		must(c.client.Txn(ctx).Then(puts...).Commit())
	})
}

// flushBackends makes each member commit its backend and empty its read buffer. It writes no key.
// Otherwise reads would pay for the writes before them.
func (c *cluster) flushBackends() {
	for range 4 {
		lease := must(c.client.Grant(ctx, 3600))
		time.Sleep(150 * time.Millisecond)
		must(c.client.Revoke(ctx, lease.ID))
		time.Sleep(150 * time.Millisecond)
	}
}
