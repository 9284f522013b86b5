# shellcheck shell=bash
# A JVM holds a file lock, which it knows by device and inode, and its attach socket is renamed.
start() {
    cat >Locker.java <<'JAVA'
import java.nio.channels.OverlappingFileLockException;

class Locker {
    public static void main(String[] arguments) throws Exception {
        var lock = new java.io.FileOutputStream("lock").getChannel().lock();
        var kept = new java.util.ArrayList<Object>();
        for (var lines = new java.util.Scanner(System.in); lines.nextLine() != null; ) {
            var again = new java.io.FileOutputStream("lock");
            kept.add(again);
            try {
                System.out.println("locked twice: " + again.getChannel().tryLock() + lock);
            } catch (OverlappingFileLockException expected) {
                System.out.println(kept.size());
            }
        }
    }
}
JAVA
    converse locker java Locker.java
}

check() {
    expect "$1" ask locker again
    jcmd "$(pgrep -x java)" GC.run
}
