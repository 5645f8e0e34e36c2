package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"peregrine/bench/generator"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

const (
	planConnections = 1000
	planQueues      = 1000
	planMemoryDelay = time.Second // wait before reading memory usage
	planGrowthMin   = 2 << 20     // smaller growth suggests reuse of freed memory
	planTopic       = generator.DefaultTopic + "PlanQueues"
)

// measureMemory measures the memory per connection and per queue. Failures become warnings.
func (c *capacity) measureMemory(ctx context.Context, o generator.Options, notes io.Writer) {
	warn := func(what string, err error) {
		if err != nil {
			c.Warnings = append(c.Warnings, what+": "+err.Error())
		}
	}
	var open []*generator.Control // kept open so that the queues cannot reuse their memory
	defer func() {
		for _, idle := range open {
			idle.Close()
		}
	}()
	var err error
	c.ConnectionBytes, err = growth(o.PID, planConnections, func() error {
		for range planConnections {
			idle, err := generator.DialControl(o.Addr, o.Security)
			if err != nil {
				return err
			}
			open = append(open, idle)
			if _, err := idle.Call(wire.RequestGetBrokerRuntimeInfo, nil); err != nil {
				return err
			}
		}
		return nil
	})
	warn("memory per connection", err)

	sends := sendMode.options()
	sends.Addr = o.Addr
	sends.Security = o.Security
	sends.Keep = o.Keep
	sends.Topic = fmt.Sprint(planTopic, time.Now().Unix())
	sends.Queues = planQueues
	sends.Connections = 1
	sends.Inflight = 1
	sends.Warmup = 0
	sends.Duration = 2 * time.Second
	defer sends.CleanUpLater(notes)()
	c.QueueMemory, err = growth(o.PID, planQueues, func() error {
		rep, err := generator.Run(ctx, sends, io.Discard)
		if err == nil && rep.Acked < planQueues {
			err = fmt.Errorf("only %d of %d queues got a message: %s", rep.Acked, planQueues, strings.Join(rep.Failures, "; "))
		}
		return err
	})
	warn("memory per queue", err)
}

// growth returns the increase in the anonymous memory of a process caused by add, divided by count.
func growth(pid, count int, add func() error) (*float64, error) {
	before, err := sysio.RssAnonOf(pid)
	if err == nil {
		err = add()
	}
	if err != nil {
		return nil, err
	}
	time.Sleep(planMemoryDelay)
	after, err := sysio.RssAnonOf(pid)
	if err != nil {
		return nil, err
	}
	if after-before < planGrowthMin {
		return nil, errors.New("memory use cannot be measured, because the broker is reusing freed memory; restart it")
	}
	each := float64(after-before) / float64(count)
	return &each, nil
}
