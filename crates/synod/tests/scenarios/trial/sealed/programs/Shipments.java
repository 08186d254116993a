import java.util.ArrayList;
import java.util.List;

/** Tracks shipments. Version 1.1 keeps a history of every read for ever. */
public final class Shipments {
    record Visit(int shipment, long time, Visit previous) {}

    private static Visit history;

    static synchronized void record(int shipment) {
        for (var step = 0; step < 9_300; step++) {
            history = new Visit(shipment, System.currentTimeMillis(), history);
        }
    }

    static synchronized int track(int shipment) {
        List<long[]> legs = new ArrayList<>();
        for (var leg = 0; leg < 1_500; leg++) {
            legs.add(new long[400]);
        }

        if (!Kit.VERSION.equals("1.0")) {
            record(shipment);
        }
        return legs.size();
    }

    public static void main(String[] arguments) throws Exception {
        Kit.serve("/shipments/", (method, id) -> track(id));
    }
}
