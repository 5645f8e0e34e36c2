package bench

import "testing"

func TestGRPCRunCountsFaults(t *testing.T) {
	r := &grpcRun{id: 7, workers: []*grpcWorker{{pending: []bool{true, true, true}}}, report: GRPCReport{Lost: 3}}
	body := func(run uint32, sequence uint64) []byte {
		b := make([]byte, stampBytes+1)
		stamp{run: run, sequence: sequence}.put(b)
		return b
	}
	corrupt := body(7, 1)
	corrupt[stampBytes]++
	for _, b := range [][]byte{body(7, 0), body(7, 0), corrupt, body(7, 3), body(8, 2), []byte("foreign")} {
		r.arrived(b)
	}
	if r.report != (GRPCReport{Lost: 2, Duplicates: 1, Corrupt: 2}) || r.report.Valid() {
		t.Errorf("%+v", r.report)
	}
}
