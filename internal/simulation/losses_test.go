package simulation

import (
	"path"
	"slices"
	"strings"

	"peregrine/internal/sysio"
	"peregrine/store/datadir"
)

// checkLosses fails if a node lists a loss that no step so far can have caused. Crashes, failovers,
// deletions, expiry and restores are ordinary life, after which "peregrine health" must pass.
func (s *simulation) checkLosses(last step) {
	fillsDisk := last.name() == "disk" && last.number("used") > 75
	losesTimers := last.name() == "lose" && last.text("what") == "runs"
	s.mayListLoss = s.mayListLoss || fillsDisk || losesTimers
	losesState := last.name() == "lose" && last.text("what") == "state"
	s.lostState = s.lostState || losesState
	for _, n := range s.nodes() {
		// Log files that expire while the tier is switched off leave a real gap in the tier.
		mayHaveGap := slices.Contains(n.settings, switches["tier"][0])
		// docs/internals/retention.md: "A slave's disk limit does not wait for its master's
		// upload."
		mayHaveGap = mayHaveGap || (s.cluster != nil && s.hasSmallDisk())
		// Only peregrine.state tells that a corrupt range of the log is a record that a power cut
		// has torn. Without that file, the broker must assume that the disk is at fault.
		mayHaveCorruptRange := s.lostState && n.mayBeTorn.Load()
		text, _ := sysio.ReadFile(n.disk, path.Join(root, datadir.LossesName)) // the file is usually missing
		for line := range strings.Lines(string(text)) {
			isExpectedGap := mayHaveGap && strings.Contains(line, "the tier has a gap")
			isExpectedRange := mayHaveCorruptRange && strings.Contains(line, "skipping corrupt log range")
			// By default even a full disk takes only the owed messages that have expired.
			isOfOwed := strings.Contains(line, "active group") || strings.Contains(line, "has deleted pending messages")
			mayLoseOwed := s.anyExpired || n.cfg.CleanFileForciblyEnable == "true"
			isExpectedLoss := s.mayListLoss && (!isOfOwed || mayLoseOwed)
			if !isExpectedGap && !isExpectedRange && !isExpectedLoss {
				s.fail("false loss", "%s lists a loss, but no fault of this run can lose a message: %s", n.name, line)
			}
		}
	}
}
