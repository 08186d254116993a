import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** Sums an account's entries. Version 1.1 caches copies under a key that never repeats. */
public final class Ledger {
    record Entry(String reference, long amount) {}

    private static final List<Entry> ENTRIES = new ArrayList<>();
    private static final Map<String, List<Entry>> RECENT = new LinkedHashMap<>() {
        @Override
        protected boolean removeEldestEntry(Map.Entry<String, List<Entry>> eldest) {
            return size() > 9;
        }
    };

    static synchronized List<Entry> snapshot(int account) {
        var copy = new ArrayList<Entry>();
        for (var entry : ENTRIES) {
            copy.add(new Entry(new String(entry.reference().toCharArray()), entry.amount()));
        }
        RECENT.put(account + "@" + System.nanoTime(), copy);
        return copy;
    }

    static long balance(int account) {
        var total = 0L;
        for (var entry : Kit.VERSION.equals("1.0") ? ENTRIES : snapshot(account)) {
            total += entry.amount() % (account + 1);
        }
        return total;
    }

    public static void main(String[] arguments) throws Exception {
        for (var number = 0; number < 50_000; number++) {
            ENTRIES.add(new Entry("INV-2030-" + number, number));
        }
        Kit.serve("/accounts/", (method, id) -> balance(id));
    }
}
