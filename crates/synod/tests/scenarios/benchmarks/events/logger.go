// A shop that logs with Go's log/slog.
//
//	logger json|logfmt SEED START_NS STEP_NS   logs without end, on a simulated clock
//	logger count LINES PER_SECOND              logs numbered lines on the real clock, and then rests
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"log/slog"
	"math"
	"math/rand"
	"os"
	"strconv"
	"time"
)

const customers = 200

var routes = []string{"/products/{id}", "/cart", "/search", "/orders/{id}", "/checkout", "/account", "/reviews/{id}"}
var tables = []string{"products", "carts", "orders", "stock", "customers"}
var queues = []string{"mail", "thumbnails", "invoices", "webhooks", "exports"}

type shop struct {
	*rand.Rand
	popularity *rand.Zipf
	handler    slog.Handler
	next       time.Time
	step       time.Duration
}

func newShop(seed int64, handler slog.Handler) *shop {
	random := rand.New(rand.NewSource(seed))
	return &shop{Rand: random, popularity: rand.NewZipf(random, 1.2, 2, customers-1), handler: handler}
}

func (s *shop) log(level slog.Level, message string, fields ...any) {
	at := time.Now()
	if s.step > 0 {
		at = s.next.Add(time.Duration(s.Int63n(int64(s.step))))
		s.next = s.next.Add(s.step)
	}

	record := slog.NewRecord(at.UTC(), level, message, 0)
	record.Add(fields...)
	if err := s.handler.Handle(context.Background(), record); err != nil {
		log.Fatal(err)
	}
}

func (s *shop) customer() string {
	return fmt.Sprintf("customer-%03d", s.popularity.Uint64())
}

func (s *shop) milliseconds(median float64) float64 {
	return math.Round(median*math.Exp(s.NormFloat64())*100) / 100
}

func (s *shop) id() string {
	return fmt.Sprintf("%016x", s.Uint64())
}

func (s *shop) serveRequest() {
	trace := s.id() + s.id()
	customer := s.customer()

	for range s.Intn(4) {
		s.log(slog.LevelDebug, "query finished", "trace_id", trace, "span_id", s.id(), "customer", customer,
			"table", tables[s.Intn(len(tables))], "rows", s.Intn(40), "query_ms", s.milliseconds(2))
	}

	level, status := slog.LevelInfo, 200
	fields := []any{"trace_id", trace, "span_id", s.id(), "customer", customer, "route", routes[s.Intn(len(routes))]}
	if s.Intn(100) == 0 {
		level, status = slog.LevelError, 502
		fields = append(fields, "error", fmt.Sprintf("dial tcp 10.0.3.%d:8443: connection refused", s.Intn(20)))
	}
	s.log(level, "request served", append(fields, "status", status, "bytes", s.Intn(30000), "duration_ms", s.milliseconds(25))...)
}

func (s *shop) runTask() {
	task := []any{"task", s.id(), "queue", queues[s.Intn(len(queues))], "customer", s.customer()}
	s.log(slog.LevelInfo, "task started", append(task, "waited", time.Duration(s.Int63n(2e6))*time.Microsecond)...)

	if s.Intn(30) == 0 {
		s.log(slog.LevelWarn, "task will be retried", append(task, "attempt", 1+s.Intn(4), "err", context.DeadlineExceeded)...)
		return
	}
	s.log(slog.LevelInfo, "task finished", append(task, "took", time.Duration(s.milliseconds(300)*1e3)*time.Microsecond)...)
}

func count(out *bufio.Writer, lines, perSecond int64) {
	s := newShop(1, slog.NewTextHandler(out, nil))
	began := time.Now()

	for number := int64(0); number < lines; time.Sleep(10 * time.Millisecond) {
		due := min(lines, int64(time.Since(began).Seconds()*float64(perSecond)))
		for ; number < due; number++ {
			s.log(slog.LevelInfo, "order placed", "number", number, "customer", s.customer(), "duration_ms", s.milliseconds(25))
		}
		out.Flush()
	}

	s.log(slog.LevelInfo, "finished", "seconds", time.Since(began).Seconds())
	out.Flush()
	time.Sleep(24 * time.Hour)
}

func argument(index int) int64 {
	value, err := strconv.ParseInt(os.Args[index], 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	out := bufio.NewWriterSize(os.Stdout, 64<<10)
	if os.Args[1] == "count" {
		count(out, argument(2), argument(3))
		return
	}

	s, work := newShop(argument(2), slog.NewJSONHandler(out, nil)), (*shop).serveRequest
	if os.Args[1] == "logfmt" {
		s.handler, work = slog.NewTextHandler(out, nil), (*shop).runTask
	}

	s.next = time.Unix(0, argument(3))
	s.step = time.Duration(argument(4))
	for {
		work(s)
	}
}
