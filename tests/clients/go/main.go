// The Go driver of the lock library tests. python/lock_libraries/driver.py describes the line protocol. With --sessions, see sessions.go,
// and with --tasks, tasks.go.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"slices"
	"strings"
)

// The names under which --versions reports modules.
var packages = map[string]string{
	"github.com/bsm/redislock":         "redislock",
	"github.com/go-redsync/redsync/v4": "redsync",
	"github.com/redis/rueidis":         "rueidis",
}

// A Logger writes each line whole, whichever goroutines use it.
var stdout = log.New(os.Stdout, "", 0)

func main() {
	if slices.Contains(os.Args[1:], "--versions") {
		printVersions()
		return
	}
	if len(os.Args) > 1 && os.Args[1] == "--tasks" {
		runTasks(os.Args[2:])
		return
	}
	hasSessions := slices.Contains(os.Args[1:], "--sessions")
	contenders := map[string]*contender{}
	input := bufio.NewScanner(os.Stdin)
	for input.Scan() {
		switch words := strings.Fields(input.Text()); {
		case len(words) == 0:
		case hasSessions:
			go answerSession(words[0], words[1:])
		default:
			dispatch(contenders, words[0], words[1:])
		}
	}
	if err := input.Err(); err != nil {
		log.Fatal(err)
	}
}

func dispatch(contenders map[string]*contender, id string, request []string) {
	if len(request) == 0 {
		reply(id, "error no request")
		return
	}
	verb := request[0]
	c, exists := contenders[id]
	switch {
	case verb == "open" && exists:
		reply(id, "error already open")
	case verb == "open":
		contenders[id] = startContender(id)
		contenders[id].submit(verb, request[1:])
	case verb == "cancel":
		if exists {
			c.cancel()
		}
	case !exists:
		reply(id, "error not open")
	case verb == "close":
		delete(contenders, id)
		c.close()
	default:
		c.submit(verb, request[1:])
	}
}

func reply(id, text string) {
	stdout.Println(id, strings.ReplaceAll(text, "\n", " "))
}

func printVersions() {
	build, ok := debug.ReadBuildInfo()
	if !ok {
		log.Fatal("the executable has no build information")
	}
	for _, module := range build.Deps {
		if name, ok := packages[module.Path]; ok {
			fmt.Println(name, strings.TrimPrefix(module.Version, "v"))
		}
	}
}
