// Several nodes of hashicorp/memberlist in one process, with the default settings for a LAN.
//
// They speak the protocol of node_process.py: the first line of the input says which nodes to start, and they run until
// the input ends. Lines of the output tell when they have joined, when they all know each other, and whom they declare
// failed.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

type start struct {
	Names   []string `json:"names"`
	IP      string   `json:"ip"`
	Seeds   []string `json:"seeds"`
	Members int      `json:"members"`
}

var (
	output      = json.NewEncoder(os.Stdout)
	outputMutex sync.Mutex
)

func now() float64 { return float64(time.Now().UnixNano()) / 1e9 }

func say(line map[string]any) {
	outputMutex.Lock()
	defer outputMutex.Unlock()
	if err := output.Encode(line); err != nil {
		os.Exit(0) // nobody reads any more
	}
}

// views counts the members that each node of this process knows, until all nodes have known all members.
type views struct {
	mutex      sync.Mutex
	alive      map[string]int
	members    int
	incomplete map[string]bool
}

func (v *views) add(name string, change int) {
	v.mutex.Lock()
	defer v.mutex.Unlock()
	v.alive[name] += change
	if v.alive[name] == v.members && v.incomplete[name] {
		delete(v.incomplete, name)
		if len(v.incomplete) == 0 {
			say(map[string]any{"complete": now()})
		}
	}
}

// observer receives the events of one node.
type observer struct {
	name  string
	views *views
}

func (o *observer) NotifyJoin(*memberlist.Node) { o.views.add(o.name, 1) }

func (o *observer) NotifyUpdate(*memberlist.Node) {}

func (o *observer) NotifyLeave(node *memberlist.Node) {
	if node.State != memberlist.StateLeft {
		say(map[string]any{"failed": node.Name, "by": o.name, "at": now()})
	}
	o.views.add(o.name, -1)
}

func run(given start) ([]string, error) {
	shared := &views{alive: map[string]int{}, members: given.Members, incomplete: map[string]bool{}}
	for _, name := range given.Names {
		shared.incomplete[name] = true
	}
	addresses := make([]string, len(given.Names))
	failures := make(chan error, len(given.Names))
	for i, name := range given.Names {
		go func() {
			config := memberlist.DefaultLANConfig()
			config.Name = name
			config.BindAddr, config.AdvertiseAddr = given.IP, given.IP
			config.BindPort, config.AdvertisePort = 0, 0
			config.Events = &observer{name, shared}
			config.Logger = log.New(io.Discard, "", 0)
			list, err := memberlist.Create(config)
			if err == nil {
				addresses[i] = list.LocalNode().Address()
				err = join(list, given.Seeds)
			}
			failures <- err
		}()
	}
	for range given.Names {
		if err := <-failures; err != nil {
			return nil, err
		}
	}
	return addresses, nil
}

// join tries again for half a minute, as programs that use memberlist do.
func join(list *memberlist.Memberlist, seeds []string) error {
	if len(seeds) == 0 {
		return nil
	}
	deadline := time.Now().Add(30 * time.Second)
	for {
		_, err := list.Join(seeds)
		if err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(time.Second)
	}
}

func main() {
	input := bufio.NewReader(os.Stdin)
	var given start
	line, err := input.ReadBytes('\n')
	if err == nil {
		err = json.Unmarshal(line, &given)
	}
	if err == nil {
		var addresses []string
		if addresses, err = run(given); err == nil {
			say(map[string]any{"addresses": addresses})
		}
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "memberlist:", err)
		os.Exit(1)
	}
	_, _ = io.Copy(io.Discard, input)
}
